package main

// The results as a Markdown table.

import (
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"
	"text/tabwriter"
)

// printTable takes the results by server and round. Failed runs are listed, and are not part of the statistics.
func printTable(out io.Writer, title string, servers []server, results [][]result) {
	var names, problems []string
	values := map[string][][]float64{}
	header, failures, errorCounts := []string{title}, []string{"failed runs"}, []string{"errors in all runs"}
	for i, s := range servers {
		failed, errorCount := 0, 0
		for round, r := range results[i] {
			where := fmt.Sprintf("- %s, round %d", s.name, round+1)
			errorCount += r.errorCount()
			for _, text := range slices.Sorted(maps.Keys(r.Errors)) {
				problems = append(problems, fmt.Sprintf("%s, %d x: %s", where, r.Errors[text], text))
			}
			for _, text := range slices.Sorted(maps.Keys(r.Disruptions)) {
				problems = append(problems, fmt.Sprintf("%s, during faults, %d x: %s", where, r.Disruptions[text], text))
			}
			if r.Failure != "" {
				failed++
				problems = append(problems, where+" FAILED: "+r.Failure)
				continue
			}
			for _, m := range r.Measurements {
				if values[m.Name] == nil {
					names, values[m.Name] = append(names, m.Name), make([][]float64, len(servers))
				}
				values[m.Name][i] = append(values[m.Name][i], m.Value)
			}
		}
		header = append(header, s.name)
		failures = append(failures, fmt.Sprintf("%d of %d", failed, len(results[i])))
		errorCounts = append(errorCounts, strconv.Itoa(errorCount))
	}
	for _, s := range servers[1:] {
		header = append(header, s.name+" / "+servers[0].name)
	}

	fmt.Fprintln(out)
	table := tabwriter.NewWriter(out, 0, 0, 1, ' ', 0)
	printRow := func(cells []string) {
		cells = append(cells, make([]string, len(header)-len(cells))...)
		fmt.Fprintf(table, "| %s\t|\n", strings.Join(cells, "\t| "))
	}
	printRow(header)
	printRow(slices.Repeat([]string{"---"}, len(header)))
	printRow(failures)
	printRow(errorCounts)
	for _, name := range names {
		cells, base := []string{name}, summarize(values[name][0])
		for _, v := range values[name] {
			cells = append(cells, summarize(v).String())
		}
		for _, v := range values[name][1:] {
			cells = append(cells, summarize(v).ratio(base))
		}
		printRow(cells)
	}
	table.Flush()
	fmt.Fprintln(out, "\nMedian (min to max). ~: within the spread. ?: a single run has no spread.")
	for _, problem := range problems {
		fmt.Fprintln(out, problem)
	}
}
