package main

import (
	"slices"
	"strings"
	"testing"
)

func TestEachServerClimbsUntilItFails(t *testing.T) {
	servers := []server{{name: "slow"}, {name: "fast"}}
	// The event p99 by server and rate. The slow server has one good rate above a bad one.
	events := map[string]map[int]float64{
		"slow": {1000: 10, 2000: 60, 4000: 40, 8000: 1500},
		"fast": {1000: 5, 2000: 5, 4000: 49, 8000: 200, 16000: 20},
	}
	run := func(w workload, left []server) (results [][]result) {
		if w.settings["percent"]*writesPerPercent != w.settings["rate"] {
			t.Errorf("kube and cluster differ in %v", w.settings)
		}
		for _, s := range left {
			r := result{Measurements: []measurement{{ratePercentiles[0], 1}, {ratePercentiles[1], events[s.name][w.settings["rate"]]}}}
			if w.settings["rate"] == 16000 {
				r.Errors = map[string]int{"an event is missing": 1}
			}
			results = append(results, []result{r})
		}
		return results
	}
	rungs := climb(t.Context(), must(parseWorkload("cluster-rates,from=1000,step=100")), servers, run)
	if got := []int{len(rungs[0]), len(rungs[1]), highestRate(rungs[0]), highestRate(rungs[1])}; !slices.Equal(got, []int{4, 5, 1000, 4000}) {
		t.Errorf("got %v", got)
	}
	var table strings.Builder
	printRates(&table, "rates", servers, rungs)
	for _, want := range []string{"| 16000 |  |  | 1, errors | 20, errors |", "- slow: 1000 (not at 2000)", "- fast: 4000, 4 times that of slow (not at 8000)"} {
		if !strings.Contains(table.String(), want) {
			t.Errorf("%q is not in %s", want, &table)
		}
	}
	if svg := drawPlots("", [][]plot{ratePlots("rates", servers, rungs)}); strings.Count(svg, "<polyline") != 4 || strings.Count(svg, "<circle") != 2 {
		t.Error(svg)
	}
}
