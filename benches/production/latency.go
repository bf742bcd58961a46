package main

// The figures and the chart of an outage.

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"time"
)

const latencyCaption = "The longest call that was due in each 100 ms. Red dots are failures. The fault begins at 0 s."

func where(calls []record, keep func(record) bool) []record {
	return slices.DeleteFunc(slices.Clone(calls), func(c record) bool { return !keep(c) })
}

func failures(calls []record) int {
	return len(where(calls, func(c record) bool { return c.err != nil }))
}

// latencyMs returns a percentile of the calls, failed or not, and 0 if there are none.
func latencyMs(calls []record, percent int) float64 {
	if len(calls) == 0 {
		return 0
	}
	var times []time.Duration
	for _, c := range calls {
		times = append(times, c.took())
	}
	slices.Sort(times)
	return percentile(times, percent).Seconds() * 1000
}

// byInterval groups calls by when they were due. Interval 0 starts at began.
func byInterval(calls []record, began time.Time, interval time.Duration) map[int][]record {
	groups := map[int][]record{}
	for _, c := range calls {
		at := int(math.Floor(float64(c.due.Sub(began)) / float64(interval)))
		groups[at] = append(groups[at], c)
	}
	return groups
}

// secondsUntilNormal returns the end of the last interval with a failure or with a p75 that is 25 ms
// above the one before the fault. The p75 shows one slow member of three, but no single slow call.
// A lone slow interval later on is noise of the machine.
// Unless at least the last second is normal, the result is infinite.
func secondsUntilNormal(calls []record, began time.Time, length time.Duration) float64 {
	const interval = 250 * time.Millisecond
	limit := 25 + latencyMs(where(calls, func(c record) bool { return c.ended.Before(began) }), 75)
	var until time.Duration
	groups := byInterval(calls, began, interval)
	isSlow := func(at int) bool { return latencyMs(groups[at], 75) > limit }
	for at, group := range groups {
		if failures(group) > 0 || isSlow(at) && (at == 0 || isSlow(at-1) || isSlow(at-2)) {
			until = max(until, time.Duration(at+1)*interval)
		}
	}
	if until > length-time.Second {
		return math.Inf(1)
	}
	return until.Seconds()
}

func (r *run) reportCalls(name string, calls []record, percents ...int) {
	if len(calls) == 0 {
		return
	}
	r.report(name+": failed", float64(failures(calls)))
	for _, p := range percents {
		r.report(fmt.Sprintf("%s: p%d ms", name, p), latencyMs(calls, p))
	}
}

func (r *run) reportOutage(all []record, began time.Time, length time.Duration) {
	for _, client := range []string{ofAll, ofOthers} {
		own := where(all, func(c record) bool { return c.client == client })
		if len(own) == 0 {
			continue
		}
		for _, kind := range []string{"put", "get"} {
			name, calls := client+", "+kind, where(own, func(c record) bool { return c.kind == kind })
			during := where(calls, func(c record) bool { return !c.ended.Before(began) })
			r.reportCalls(name+", before", where(calls, func(c record) bool { return c.ended.Before(began) }), 50)
			r.report(name+": calls", float64(len(during)))
			r.reportCalls(name, during, 50, 99, 100)
			r.reportCalls(name+", from the 4th second", where(calls, func(c record) bool { return c.due.Sub(began) >= 3*time.Second }), 99)
			r.report(name+": s until normal", secondsUntilNormal(calls, began, length))
		}
		r.result.latency = append(r.result.latency, longestCalls(client, own, began, length))
	}
}

// longestCalls is the line of a client in the chart.
func longestCalls(client string, own []record, began time.Time, length time.Duration) line {
	longest, groups := line{name: client}, byInterval(own, began, 100*time.Millisecond)
	for _, at := range slices.Sorted(maps.Keys(groups)) {
		if float64(at+1)/10 > length.Seconds() {
			break // the few calls of an incomplete interval could look like a recovery
		}
		longest.points = append(longest.points, point{float64(at) / 10, latencyMs(groups[at], 100), failures(groups[at]) > 0})
	}
	return longest
}

// latencyPlots shows each server's first complete round. It returns nil for other scenarios.
func latencyPlots(title string, servers []server, results [][]result) (row []plot) {
	for i, s := range servers {
		p := plot{title: title + ": " + s.name, xUnit: "s", yUnit: "ms", isLogarithmic: true}
		if at := slices.IndexFunc(results[i], func(r result) bool { return r.Failure == "" }); at >= 0 {
			p.lines = results[i][at].latency
		}
		row = append(row, p)
	}
	if !slices.ContainsFunc(row, func(p plot) bool { return p.lines != nil }) {
		return nil
	}
	return row
}
