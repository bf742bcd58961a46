package main

// Line charts, as SVG.

import (
	"fmt"
	"math"
	"slices"
)

type point struct {
	x, y     float64
	isMarked bool
}

type line struct {
	name   string
	points []point
}

type plot struct {
	title, xUnit, yUnit string
	isLogarithmic       bool // from 1 to 10,000
	lines               []line
}

// The layout, in pixels. A cell is a plot with its title and its axes.
const (
	axisWidth    = 72
	plotWidth    = 320
	plotHeight   = 110
	cellWidth    = axisWidth + plotWidth + 24
	cellHeight   = plotHeight + 62
	headerHeight = margin + 3*lineHeight
)

var lineColours = []string{"#0969da", "#bf8700", "#1a7f37", "#8250df", "#57606a", "#1b7c83", "#bf3989"}

// drawPlots draws a grid. The plots of a row share their x axis, and lines of one name a colour.
func drawPlots(caption string, rows [][]plot) string {
	var c chart
	c.text(margin, margin, "", caption)
	colours, legendX, columns := map[string]string{}, margin, 2
	for i, row := range rows {
		times := []float64{0, 0.1}
		for _, p := range row {
			for _, l := range p.lines {
				if colours[l.name] == "" {
					colours[l.name] = lineColours[len(colours)%len(lineColours)]
					c.text(legendX, margin+lineHeight, fmt.Sprintf(`font-weight="600" fill="%s"`, colours[l.name]), "— "+l.name)
					legendX += 40 + 8*len(l.name)
				}
				for _, at := range l.points {
					times = append(times, at.x)
				}
			}
		}
		for column, p := range row {
			c.plot(margin+column*cellWidth+axisWidth, headerHeight+i*cellHeight+24, p, slices.Min(times), slices.Max(times), colours)
		}
		columns = max(columns, len(row))
	}
	return c.document(2*margin+columns*cellWidth, headerHeight+len(rows)*cellHeight)
}

// tickStep returns a round step that divides span into at most six parts.
func tickStep(span float64) float64 {
	power := math.Pow(10, math.Floor(math.Log10(span/6)))
	for _, factor := range []float64{1, 2, 5} {
		if 6*factor*power >= span {
			return factor * power
		}
	}
	return 10 * power
}

// scale returns the ticks of the y axis, and the height of a value from 0 to 1.
func (p plot) scale() (ticks []float64, height func(float64) float64) {
	if p.isLogarithmic {
		return []float64{1, 10, 100, 1000, 10000}, func(y float64) float64 { return min(1, math.Log10(max(1, y))/4) }
	}
	most := 1.0
	for _, l := range p.lines {
		for _, at := range l.points {
			most = max(most, at.y)
		}
	}
	for y, step := 0.0, tickStep(most); y < most+step; y += step {
		ticks = append(ticks, y)
	}
	return ticks, func(y float64) float64 { return y / ticks[len(ticks)-1] }
}

func (c *chart) plot(left, top int, p plot, from, until float64, colours map[string]string) {
	ticks, height := p.scale()
	x := func(value float64) float64 { return float64(left) + plotWidth*(value-from)/(until-from) }
	y := func(value float64) float64 { return float64(top) + plotHeight*(1-height(value)) }
	c.text(left, top-24, `font-weight="600"`, p.title)
	for _, tick := range ticks {
		fmt.Fprintf(&c.body, `<path d="M%d %.0fh%d" stroke="#d8dee4"/>`+"\n", left, y(tick), plotWidth)
		c.text(left-6, int(y(tick))-8, `font-size="11" text-anchor="end"`, rounded(tick)+" "+p.yUnit)
	}
	step := tickStep(until - from)
	for i := int(from / step); float64(i)*step <= until; i++ {
		tick := float64(i) * step
		fmt.Fprintf(&c.body, `<path d="M%.0f %dv%d" stroke="#d8dee4"/>`+"\n", x(tick), top, plotHeight)
		c.text(int(x(tick)), top+plotHeight+4, `font-size="11" text-anchor="middle"`, rounded(tick)+" "+p.xUnit)
	}
	for _, l := range p.lines {
		fmt.Fprintf(&c.body, `<polyline fill="none" stroke="%s" stroke-width="1.4" stroke-linejoin="round" points="`, colours[l.name])
		for _, at := range l.points {
			fmt.Fprintf(&c.body, "%.1f,%.1f ", x(at.x), y(at.y))
		}
		c.body.WriteString("\"/>\n")
		for _, at := range l.points {
			if at.isMarked {
				fmt.Fprintf(&c.body, `<circle cx="%.1f" cy="%.1f" r="2.2" fill="#cf222e"/>`+"\n", x(at.x), y(at.y))
			}
		}
	}
}
