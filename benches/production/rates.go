package main

// The series cluster-rates and kube-rates: all servers at equal rates, up to where each one fails.

import (
	"context"
	"fmt"
	"io"
	"maps"
	"math"
	"slices"
	"strings"
)

const (
	// A rate is sustained while both percentiles stay below this.
	sustainedMs = 50
	// A server has failed, and gets no higher rate, once one of them is above this.
	failedMs = 1000
	// kube makes this many writes a second for each of its percent.
	writesPerPercent = 8

	ratesDefaults = "from=400,step=30,to=50000,seconds=8"
	ratesCaption  = "The median p99 of all rounds at equal rates. Red dots had failed calls or missing events."
)

var ratePercentiles = []string{"write p99 ms", "write to event p99 ms"}

// A rung is what one server has done at one rate, in all rounds.
type rung struct {
	rate   int
	rounds []result
}

// p99 returns the median of a percentile. It is infinite if no round has finished.
func (r rung) p99(name string) float64 {
	if s := summarize(measured(r.rounds, name)); s.count > 0 {
		return s.median
	}
	return math.Inf(1)
}

func (r rung) hasErrors() bool { return slices.ContainsFunc(r.rounds, result.isBad) }

func (r rung) staysBelow(ms float64) bool {
	return !r.hasErrors() && r.p99(ratePercentiles[0]) < ms && r.p99(ratePercentiles[1]) < ms
}

// highestRate returns the last rate before the first one that was not sustained, or 0.
func highestRate(rungs []rung) (rate int) {
	for _, r := range rungs {
		if !r.staysBelow(sustainedMs) {
			break
		}
		rate = r.rate
	}
	return rate
}

// atWrites returns the scenario of w with so many writes a second.
func (w workload) atWrites(rate int) workload {
	w.title, w.settings = fmt.Sprintf("%s at %d", w.title, rate), maps.Clone(w.settings)
	w.settings["rate"], w.settings["percent"] = rate, rate/writesPerPercent
	return w
}

// nextRate raises a rate by step percent, to one that kube can make too.
func nextRate(rate, step int) int {
	const unit = 5 * writesPerPercent
	return max(rate+unit, (rate*(100+step)/100+unit/2)/unit*unit)
}

// climb runs all rounds at each rate, with the servers that have not failed. It returns their rungs.
func climb(ctx context.Context, w workload, servers []server, run func(workload, []server) [][]result) [][]rung {
	rungs, left := make([][]rung, len(servers)), slices.Clone(servers)
	for rate := w.settings["from"]; len(left) > 0 && rate <= w.settings["to"]; rate = nextRate(rate, w.settings["step"]) {
		results := run(w.atWrites(rate), left)
		if ctx.Err() != nil {
			break
		}
		var next []server
		for at, s := range left {
			i := slices.IndexFunc(servers, func(other server) bool { return other.name == s.name })
			r := rung{rate, results[at]}
			if rungs[i] = append(rungs[i], r); r.staysBelow(failedMs) {
				next = append(next, s)
			}
		}
		left = next
	}
	return rungs
}

func printRates(out io.Writer, title string, servers []server, rungs [][]rung) {
	header := []string{title + ": writes a second"}
	for _, s := range servers {
		header = append(header, s.name+": write p99 ms", s.name+": event p99 ms")
	}
	printRow := func(cells []string) { fmt.Fprintf(out, "| %s |\n", strings.Join(cells, " | ")) }
	fmt.Fprintln(out)
	printRow(header)
	printRow(slices.Repeat([]string{"---"}, len(header)))
	for at, longest := range slices.MaxFunc(rungs, func(a, b []rung) int { return len(a) - len(b) }) {
		cells := []string{fmt.Sprint(longest.rate)}
		for _, own := range rungs {
			for _, name := range ratePercentiles {
				cell := ""
				if at < len(own) {
					if cell = summarize(measured(own[at].rounds, name)).String(); own[at].hasErrors() {
						cell += ", errors"
					}
				}
				cells = append(cells, cell)
			}
		}
		printRow(cells)
	}
	fmt.Fprintf(out, "\nThe highest rate up to which both medians stay below %d ms:\n", sustainedMs)
	for i, s := range servers {
		ratio, base := "", highestRate(rungs[0])
		if i > 0 && base > 0 {
			ratio = fmt.Sprintf(", %s times that of %s", rounded(float64(highestRate(rungs[i]))/float64(base)), servers[0].name)
		}
		// The true limit lies somewhere below the next rate of the series.
		next := "no higher rate was tried"
		if at := slices.IndexFunc(rungs[i], func(r rung) bool { return !r.staysBelow(sustainedMs) }); at >= 0 {
			next = fmt.Sprintf("not at %d", rungs[i][at].rate)
		}
		fmt.Fprintf(out, "- %s: %d%s (%s)\n", s.name, highestRate(rungs[i]), ratio, next)
	}
}

func ratePlots(title string, servers []server, rungs [][]rung) (row []plot) {
	for _, name := range ratePercentiles {
		p := plot{title: title + ": " + strings.TrimSuffix(name, " ms"), xUnit: "/s", yUnit: "ms", isLogarithmic: true}
		for i, s := range servers {
			curve := line{name: s.name}
			for _, r := range rungs[i] {
				curve.points = append(curve.points, point{float64(r.rate), r.p99(name), r.hasErrors()})
			}
			p.lines = append(p.lines, curve)
		}
		row = append(row, p)
	}
	return row
}
