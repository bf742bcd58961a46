package main

// The main results as an SVG bar chart.

import (
	"fmt"
	"html"
	"strings"
)

// charted names the measurements that a chart shows, by the prefix of a workload's title. The first match counts.
var charted = []struct {
	prefix string
	names  []string
}{
	{"kube-max", []string{"writes per second", "write p99 ms"}},
	{"kube", []string{"server CPU us per request", "write p99 ms"}},
	{"neighbour", []string{"probe put p99 ms", peakMemory}},
	{"put", []string{"server CPU us per request", "requests per second"}},
	{"get", []string{"server CPU us per request", "requests per second"}},
}

// The layout, in pixels. A row has the panels of one workload.
const (
	margin      = 16
	titleWidth  = 140
	nameWidth   = 64
	barWidth    = 220
	panelWidth  = nameWidth + barWidth + 70
	lineHeight  = 18
	rowDistance = 14
)

var barColours = []string{"#8c959f", "#0969da", "#1a7f37", "#bc4c00"}

// A chart has a panel for each charted measurement, with a bar for each server's median. Each panel has its own scale from 0.
type chart struct {
	body   strings.Builder
	height int
}

func (c *chart) add(title string, servers []server, results [][]result) {
	for _, kind := range charted {
		if !strings.HasPrefix(title, kind.prefix) {
			continue
		}
		c.text(margin, margin+c.height, `font-weight="600"`, title)
		for column, name := range kind.names {
			c.panel(margin+titleWidth+column*panelWidth, margin+c.height, name, servers, results)
		}
		c.height += (1+len(servers))*lineHeight + rowDistance
		return
	}
}

func (c *chart) panel(x, y int, name string, servers []server, results [][]result) {
	better := "less is better"
	if strings.HasSuffix(name, "per second") {
		better = "more is better"
	}
	c.text(x, y, "", fmt.Sprintf("%s (%s)", strings.TrimSuffix(name, ", largest member"), better))
	summaries, longest := make([]summary, len(servers)), 0.0
	for i, rounds := range results {
		summaries[i] = summarize(measured(rounds, name))
		longest = max(longest, summaries[i].median)
	}
	for i, s := range summaries {
		y += lineHeight
		c.text(x, y, "", servers[i].name)
		width, label := 0, "-"
		if s.count > 0 && longest > 0 {
			width, label = max(1, int(barWidth*s.median/longest)), rounded(s.median)
		}
		fmt.Fprintf(&c.body, `<rect x="%d" y="%d" width="%d" height="13" fill="%s"/>`+"\n",
			x+nameWidth, y+1, width, barColours[i%len(barColours)])
		c.text(x+nameWidth+width+6, y, "", label)
	}
}

func (c *chart) text(x, top int, attributes, text string) {
	fmt.Fprintf(&c.body, `<text x="%d" y="%d" %s>%s</text>`+"\n", x, top+12, attributes, html.EscapeString(text))
}

func (c *chart) svg() string {
	return c.document(2*margin+titleWidth+2*panelWidth, 2*margin+c.height-rowDistance)
}

// document has a background of its own, so that it can be read on dark pages too.
func (c *chart) document(width, height int) string {
	return fmt.Sprintf(`<svg xmlns="http://www.w3.org/2000/svg" width="%d" height="%d" font-family="sans-serif" font-size="13" fill="#1f2328">
<rect width="100%%" height="100%%" rx="6" fill="#fff"/>
%s</svg>
`, width, height, c.body.String())
}

// measured returns the values of a measurement in the runs that did not fail.
func measured(rounds []result, name string) (values []float64) {
	for _, r := range rounds {
		for _, m := range r.Measurements {
			if m.Name == name && r.Failure == "" {
				values = append(values, m.Value)
			}
		}
	}
	return values
}
