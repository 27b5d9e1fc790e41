// Command charts draws the charts of docs/reference/benchmarks.md from the tables of that page, so it needs no
// measurement of its own. "make figures" runs it last:
//
//	go run -C internal/tools/charts .
package main

import (
	"bytes"
	"fmt"
	"image/color"
	"os"
	"slices"
	"strconv"
	"strings"

	"gonum.org/v1/plot"
	"gonum.org/v1/plot/font"
	"gonum.org/v1/plot/plotter"
	"gonum.org/v1/plot/text"
	"gonum.org/v1/plot/vg"
	"gonum.org/v1/plot/vg/draw"
	"gonum.org/v1/plot/vg/vgsvg"
)

// The paths are relative to this module.
const (
	pageFile = "../../../docs/reference/benchmarks.md"
	imageDir = "../../../docs/images/"
)

// chart has a group of bars for each row, and in it a bar for each column.
type chart struct {
	file, title, axis string
	table             string   // its name in the comments of the page
	rows              []string // a cell of each row; the first row that has it counts
	columns           []string // at most three
	baseline          string   // if set, the name of a line at 1
}

func charts() []chart {
	return []chart{
		{
			file: "bench-add.svg", table: "pod start",
			title: "Attaching a pod: the whole conflist, with the agent", axis: "milliseconds (lower is better)",
			rows:    []string{"empty node", "beside 110 pods", "beside 110, all isolated", "beside 110, with a host port"},
			columns: []string{"cnikit", "reference"},
		},
		{
			file: "bench-packets.svg", table: "packet instructions", baseline: "flannel",
			title: "Traffic between pods on two nodes", axis: "instructions ÷ a replica of flannel's rules (lower is better)",
			rows:    []string{"isolated pods", "**defaults**", "ptp", "flowtable", "direct routes", "flannel's host-gw"},
			columns: []string{"round trip", "stream", "connection"},
		},
		{
			file: "bench-hooks.svg", table: "list",
			title: "A frame through a veth pair and its eBPF hooks", axis: "nanoseconds (lower is better)",
			rows: []string{
				"a TCX list, one program for each hook", "dispatcher, called", "dispatcher, inlined",
				"lower bound: without hooks",
			},
			columns: []string{"10 hooks, ns", "32 hooks, ns"},
		},
	}
}

func main() {
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, "charts:", err)
		os.Exit(1)
	}
}

func run() error {
	page, err := os.ReadFile(pageFile)
	if err != nil {
		return err
	}

	for _, c := range charts() {
		svg, err := c.svg(string(page))
		if err != nil {
			return fmt.Errorf("%s: %w", c.file, err)
		}
		if err := os.WriteFile(imageDir+c.file, svg, 0o644); err != nil {
			return err
		}
	}
	return nil
}

// cell returns a cell of the chart's table.
func (c chart) cell(page, row, column string) (string, error) {
	_, table, _ := strings.Cut(page, "<!-- "+c.table+": begin -->\n")
	table, _, _ = strings.Cut(table, "<!--")
	head, body, _ := strings.Cut(table, "\n")
	i := slices.Index(strings.Split(head, "|"), " "+column+" ")

	for line := range strings.Lines(body) {
		cells := strings.Split(line, "|")
		if i >= 0 && i < len(cells) && slices.Contains(cells, " "+row+" ") {
			return strings.TrimSpace(cells[i]), nil
		}
	}
	return "", fmt.Errorf("table %q has no cell in row %q and column %q", c.table, row, column)
}

// bars returns the bars of a column, from the top down, and their values as the page prints them.
func (c chart) bars(page, column string, width vg.Length) (*plotter.BarChart, *plotter.Labels, error) {
	const labelWidth = 0.12 // in units of the baseline
	var values plotter.Values
	var ends plotter.XYLabels
	for _, row := range slices.Backward(c.rows) {
		cell, err := c.cell(page, row, column)
		if err != nil {
			return nil, nil, err
		}
		value, err := strconv.ParseFloat(cell, 64)
		if err != nil {
			return nil, nil, err
		}

		end := value
		if c.baseline != "" && value > 1-labelWidth {
			end = max(value, 1) // the baseline would cross the label
		}

		ends.XYs = append(ends.XYs, plotter.XY{X: end, Y: float64(len(values))})
		ends.Labels = append(ends.Labels, cell)
		values = append(values, value)
	}

	bars, err := plotter.NewBarChart(values, width)
	if err != nil {
		return nil, nil, err
	}
	labels, err := plotter.NewLabels(ends)
	return bars, labels, err
}

// svg draws the chart on an opaque background, so that it works on light and dark pages.
func (c chart) svg(page string) ([]byte, error) {
	const barWidth, margin, legendWidth = 13, 12, 90
	sans := font.Font{Typeface: "Liberation", Variant: "Sans", Size: 10}
	colors := []color.RGBA{{0, 114, 178, 255}, {230, 159, 0, 255}, {140, 149, 159, 255}} // safe for color blindness

	p := plot.New()
	p.Title.Text = c.title
	p.X.Label.Text = c.axis
	p.X.Tick.Marker = plot.ConstantTicks{{Label: "0"}} // each bar shows its value
	if c.baseline != "" {
		p.X.Tick.Marker = plot.ConstantTicks{{Label: "0"}, {Value: 1, Label: c.baseline + " = 1.0"}}
		p.Add(&plotter.Line{
			XYs:       plotter.XYs{{X: 1, Y: -0.5}, {X: 1, Y: float64(len(c.rows)) - 0.5}},
			LineStyle: draw.LineStyle{Color: colors[2], Width: 1, Dashes: []vg.Length{4, 3}},
		})
	}

	for i, column := range c.columns {
		bars, labels, err := c.bars(page, column, barWidth)
		if err != nil {
			return nil, err
		}

		bars.Horizontal = true
		bars.Color = colors[i]
		bars.LineStyle.Width = 0
		bars.Offset = vg.Length(len(c.columns)-1-2*i) * barWidth / 2
		labels.Offset = vg.Point{X: 4, Y: bars.Offset}
		for j := range labels.TextStyle {
			labels.TextStyle[j].Font = sans
			labels.TextStyle[j].YAlign = -0.4
		}

		p.Add(bars, labels)
		p.Legend.Add(column, bars)
	}

	var names []string
	for _, row := range slices.Backward(c.rows) {
		names = append(names, strings.NewReplacer("*", "", "`", "").Replace(row))
	}
	p.NominalY(names...)

	for _, style := range []*text.Style{
		&p.Title.TextStyle, &p.X.Label.TextStyle, &p.X.Tick.Label, &p.Y.Tick.Label, &p.Legend.TextStyle,
	} {
		style.Font = sans
	}
	p.Title.TextStyle.Font.Size = 13
	p.Title.Padding = margin
	p.X.Label.Padding = 4
	p.Y.Padding = 6
	p.Legend.Top = true
	p.Legend.XOffs = legendWidth
	p.Legend.Padding = 4
	p.BackgroundColor = nil

	canvas := vgsvg.New(600, vg.Length(50+60*len(c.rows)))
	area := draw.New(canvas)
	area.SetColor(color.RGBA{246, 248, 250, 255})
	area.Fill(area.Rectangle.Path())
	p.Draw(draw.Crop(area, margin, -margin-legendWidth, margin, -margin))

	var out bytes.Buffer
	_, err := canvas.WriteTo(&out)

	// Few browsers have the library's font. These have the same widths.
	return bytes.ReplaceAll(out.Bytes(), []byte("Liberation Sans"), []byte("Helvetica,Arial,sans-serif")), err
}
