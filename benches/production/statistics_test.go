package main

import (
	"strings"
	"testing"
	"time"
)

func TestSummarize(t *testing.T) {
	for _, c := range []struct {
		values []float64
		want   summary
	}{
		{nil, summary{}},
		{[]float64{7}, summary{1, 7, 7, 7}},
		{[]float64{4, 1, 2, 9}, summary{4, 3, 1, 9}},
		{[]float64{5, 1000, 3, 4, 1}, summary{5, 4, 1, 1000}},
	} {
		if got := summarize(c.values); got != c.want {
			t.Errorf("%v: got %#v, want %#v", c.values, got, c.want)
		}
	}
}

func TestRatioIsMarkedUnlessTheSpreadsAreDisjoint(t *testing.T) {
	base := summarize([]float64{9, 10, 12})
	for want, values := range map[string][]float64{
		"1.4": {13, 14, 15}, "0.5": {4, 5, 8}, "1.4 ~": {12, 14, 15}, "0.5 ~": {4, 5, 9}, "2 ~": {1, 20, 30}, "3 ?": {30}, "-": nil,
	} {
		if got := summarize(values).ratio(base); got != want {
			t.Errorf("%v: got %q, want %q", values, got, want)
		}
	}
	if got := base.ratio(summary{}); got != "-" {
		t.Errorf("without a base: got %q", got)
	}
}

func TestPercentile(t *testing.T) {
	for percent, want := range map[int]time.Duration{1: 10, 50: 20, 51: 30, 99: 40, 100: 40} {
		if got := percentile([]time.Duration{10, 20, 30, 40}, percent); got != want {
			t.Errorf("p%d: got %v, want %v", percent, got, want)
		}
	}
}

func TestFailedRunsAreListedAndLeftOutOfTheStatistics(t *testing.T) {
	cpu := func(value float64) []measurement { return []measurement{{"CPU", value}} }
	var out strings.Builder
	printTable(&out, "put", []server{{name: "a"}, {name: "b"}}, [][]result{
		{{Measurements: cpu(1)}, {Measurements: cpu(3), Errors: map[string]int{"timeout": 4}}},
		{{Measurements: cpu(99), Failure: "crashed"}, {Measurements: cpu(4)}},
	})
	text := strings.Join(strings.Fields(out.String()), " ")
	for _, want := range []string{"| put | a | b | b / a |", "| failed runs | 0 of 2 | 1 of 2 |", "| errors in all runs | 4 | 0 |",
		"| CPU | 2 (1 to 3) | 4 | 2 ? |", "- a, round 2, 4 x: timeout", "- b, round 1 FAILED: crashed"} {
		if !strings.Contains(text, want) {
			t.Errorf("no %q in %s", want, &out)
		}
	}
}
