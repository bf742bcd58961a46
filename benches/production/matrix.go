package main

// All neighbours at two sizes and two numbers of connections, with a verdict for each run.

import (
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
)

// With the second after the load, the probe runs longer than the TTL of its lease.
const matrixName, matrixDefaults = "neighbours", "seconds=5,deadline=120"

// parseMatrix applies the given settings to each scenario that has them.
func parseMatrix(given string) (all []workload, err error) {
	pairs, used := strings.FieldsFunc(matrixDefaults+","+given, isComma), map[string]bool{}
	for _, s := range scenarios {
		if s.size == "" {
			continue
		}
		text := s.name
		for _, pair := range pairs {
			if key, _, _ := strings.Cut(pair, "="); s.has(key) {
				text, used[pair] = text+","+pair, true
			}
		}
		full, err := parseWorkload(text)
		if err != nil {
			return nil, err
		}
		for _, size := range []int{full.settings[s.size], (full.settings[s.size] + 1) / 2} {
			for _, conns := range []int{1, 4} {
				cell := fmt.Sprintf(",%s=%d,conns=%d", s.size, size, conns)
				w := must(parseWorkload(text + cell))
				w.title, w.inMatrix = s.name+cell, true
				all = append(all, w)
			}
		}
	}
	for _, pair := range pairs {
		if !used[pair] {
			return nil, fmt.Errorf("no neighbour has the setting %q: -help lists them", pair)
		}
	}
	return all, nil
}

const verdictHeader = `
| scenario | server | put p99 ms | longest keep-alive ms | calls answered | peak MiB | verdict |
| --- | --- | --- | --- | --- | --- | --- |`

func printVerdict(out io.Writer, title, server string, r result) {
	cells := []string{fmt.Sprintf("%-38s", title), server}
	for _, name := range []string{"probe put p99 ms", "probe keep-alive p100 ms", "neighbour calls answered", peakMemory} {
		cell := "-"
		if at := slices.IndexFunc(r.Measurements, func(m measurement) bool { return m.Name == name }); at >= 0 {
			cell = rounded(r.Measurements[at].Value)
		}
		cells = append(cells, fmt.Sprintf("%6s", cell))
	}
	verdict := "ok"
	if r.isBad() {
		verdict = strings.TrimSpace("FAILED " + r.Failure)
		for _, text := range slices.Sorted(maps.Keys(r.Errors)) {
			verdict += fmt.Sprintf("; %d x %s", r.Errors[text], text)
		}
	}
	fmt.Fprintf(out, "| %s | %s |\n", strings.Join(cells, " | "), verdict)
}
