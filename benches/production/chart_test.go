package main

import (
	"encoding/xml"
	"slices"
	"testing"
)

func TestBarsAreInProportionToTheMedians(t *testing.T) {
	run := func(rate float64, failure string) result {
		return result{Measurements: []measurement{{"writes per second", rate}}, Failure: failure}
	}
	servers := []server{{name: "a<b"}, {name: "c"}}
	results := [][]result{{run(10, ""), run(50, ""), run(60, ""), run(9000, "ended")}, {run(100, "")}}
	var c chart
	c.add("kube-max,n=1", servers, results)
	c.add("history", servers, results)

	var svg struct {
		Texts []string `xml:"text"`
		Bars  []struct {
			Width string `xml:"width,attr"`
		} `xml:"rect"`
	}
	check(xml.Unmarshal([]byte(c.svg()), &svg))
	var widths []string
	for _, bar := range svg.Bars[1:] {
		widths = append(widths, bar.Width)
	}
	if want := []string{"110", "220", "0", "0"}; !slices.Equal(widths, want) {
		t.Errorf("got the widths %v, want %v", widths, want)
	}
	if !slices.Contains(svg.Texts, "a<b") || slices.Contains(svg.Texts, "history") {
		t.Errorf("got the texts %q", svg.Texts)
	}
}
