package main

// Medians, spreads and ratios.

import (
	"fmt"
	"slices"
	"time"
)

// A summary describes the values of one measurement in all rounds. Its spread is from min to max.
type summary struct {
	count            int
	median, min, max float64
}

func summarize(values []float64) summary {
	sorted, n := slices.Sorted(slices.Values(values)), len(values)
	if n == 0 {
		return summary{}
	}
	return summary{n, (sorted[(n-1)/2] + sorted[n/2]) / 2, sorted[0], sorted[n-1]}
}

func (s summary) String() string {
	if s.count == 0 {
		return "-"
	}
	if s.count == 1 {
		return rounded(s.median)
	}
	return fmt.Sprintf("%s (%s to %s)", rounded(s.median), rounded(s.min), rounded(s.max))
}

// ratio compares the medians, and marks a ratio that proves nothing.
func (s summary) ratio(base summary) string {
	if s.count == 0 || base.median == 0 {
		return "-"
	}
	text := rounded(s.median / base.median)
	switch {
	case s.count == 1 || base.count == 1:
		return text + " ?"
	case s.min <= base.max && base.min <= s.max:
		return text + " ~"
	}
	return text
}

// percentile is the nearest-rank percentile, for a percent from 1 to 100.
func percentile(sorted []time.Duration, percent int) time.Duration {
	return sorted[(len(sorted)*percent+99)/100-1]
}

func rounded(value float64) string {
	if value >= 100 {
		return fmt.Sprintf("%.0f", value)
	}
	return fmt.Sprintf("%.3g", value)
}
