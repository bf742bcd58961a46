package main

// The members' memory, open files and directories over time.

import (
	"fmt"
	"os"
	"slices"
	"time"
)

// A sampler updates its files at each sample, so that a run that ends early leaves them too.
type sampler struct {
	*run
	began time.Time
	csv   *os.File
	plots []plot
}

func newSampler(r *run) *sampler {
	s := &sampler{run: r, began: time.Now(), csv: must(os.Create(r.logPrefix + ".csv"))}
	r.cleanups = append(r.cleanups, func() { s.csv.Close() })
	must(fmt.Fprintln(s.csv, "seconds,measurement,of,value,killed"))
	return s
}

// take marks the member that is about to be killed, if there is one.
func (s *sampler) take(victim *member) {
	for _, m := range s.members {
		if m.hasEnded() {
			continue
		}
		s.add("anonymous memory MiB", m.name, float64(m.proc("status", "RssAnon:"))/1024, m == victim)
		s.add("open files", m.name, float64(len(m.openFiles())), m == victim)
		s.add("data directory MiB", m.name, directoryMiB(m.dir), m == victim)
	}
	for _, name := range []string{"backup", "audit"} {
		s.add("other directories MiB", name, directoryMiB(s.soakDir(name)), false)
	}
	svg := drawPlots("Members under Kubernetes' traffic. Red dots are kills.", slices.Collect(slices.Chunk(s.plots, 2)))
	check(os.WriteFile(s.logPrefix+".svg", []byte(svg), 0o644))
}

func (s *sampler) add(title, name string, value float64, isKilled bool) {
	elapsed := time.Since(s.began)
	must(fmt.Fprintf(s.csv, "%.0f,%s,%s,%.1f,%t\n", elapsed.Seconds(), title, name, value, isKilled))
	at := slices.IndexFunc(s.plots, func(p plot) bool { return p.title == title })
	if at < 0 {
		at, s.plots = len(s.plots), append(s.plots, plot{title: title, xUnit: "min"})
	}
	p := &s.plots[at]
	if at = slices.IndexFunc(p.lines, func(l line) bool { return l.name == name }); at < 0 {
		at, p.lines = len(p.lines), append(p.lines, line{name: name})
	}
	p.lines[at].points = append(p.lines[at].points, point{elapsed.Minutes(), value, isKilled})
}

// reportPeaks reports the peak of each third of the run, which shows whether a value levels off.
func (s *sampler) reportPeaks() {
	for _, p := range s.plots {
		var peaks [3]float64
		for _, l := range p.lines {
			for i, at := range l.points {
				third := 3 * i / len(l.points)
				peaks[third] = max(peaks[third], at.y)
			}
		}
		for i, third := range []string{"first", "second", "last"} {
			s.report(fmt.Sprintf("%s, peak in the %s third", p.title, third), peaks[i])
		}
	}
}
