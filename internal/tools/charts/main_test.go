package main

import (
	"bytes"
	"os"
	"testing"
)

func TestChartsShowThePage(t *testing.T) {
	page, err := os.ReadFile(pageFile)
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range charts() {
		want, err := c.svg(string(page))
		if err != nil {
			t.Fatal(err)
		}
		got, err := os.ReadFile(imageDir + c.file)
		if err != nil || !bytes.Equal(got, want) {
			t.Errorf("%s is out of date (%v); run: go run -C internal/tools/charts .", c.file, err)
		}
	}
}

func TestCell(t *testing.T) {
	const page = "<!-- t: begin -->\n| ms | a | b |\n|---|---|---|\n| ADD, x | 1 | 2 |\n| ADD | 3 | 4 |\n" +
		"<!-- t: end -->\n| DEL | 5 | 6 |\n"
	for _, tt := range []struct{ row, column, want string }{{"ADD", "b", "4"}, {"DEL", "a", ""}, {"ADD", "c", ""}} {
		got, err := chart{table: "t"}.cell(page, tt.row, tt.column)
		if got != tt.want || (err != nil) != (tt.want == "") {
			t.Errorf("%+v: got %q, %v", tt, got, err)
		}
	}
}
