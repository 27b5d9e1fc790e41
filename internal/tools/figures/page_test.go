package main

import (
	"os"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestPageHasTheRecordedRun(t *testing.T) {
	t.Chdir("../../..")
	output, err := os.ReadFile(outputFile)
	require.NoError(t, err)
	page, err := os.ReadFile(pageFile)
	require.NoError(t, err)
	want, err := rewrite(string(page), tables(), parse(string(output)))
	require.NoError(t, err)
	assert.Equal(t, want, string(page), "go run ./internal/tools/figures -replay")
}

func TestRewrite(t *testing.T) {
	const (
		begin, end = "above\n<!-- add: begin -->\n", "<!-- add: end -->\nbelow\n"
		output     = "cpu: Z80\nBenchmarkAdd/500-pods-2 \t 1\t 9 ours-ms\n" +
			"BenchmarkAdd/500-pods-2 \t 1\t 7.912 ours-ms\t 15.8 theirs-ms\nPASS\n"
	)
	add := []table{{"add", []benchmark{{"cni", "Add$", 3}}, func(r *results) []row {
		m := r.of("Add/500-pods")
		return []row{{"cpu", "ms", "ratio"}, {r.config["cpu"], m("ours-ms"), m("ours-ms") / m("theirs-ms")}}
	}}}

	page, err := rewrite(begin+"old\n"+end, add, parse(output))
	require.NoError(t, err)
	assert.Equal(t, begin+"| cpu | ms | ratio |\n|---|---|---|\n| Z80 | 7.91 | 0.50 |\n\n"+
		"```sh\ngo test -C cni -run '^$' -bench 'Add$' -benchtime 3x\n```\n"+end, page)

	_, err = rewrite(begin+end, add, parse("PASS\n"))
	require.ErrorContains(t, err, `benchmark Add/500-pods did not report "ours-ms"`)
	_, err = rewrite(begin, add, parse(output))
	require.ErrorContains(t, err, "<!-- add: end -->")
}

func TestChoose(t *testing.T) {
	chosen, err := chooseTables(tables(), "plugins,pod start")
	require.NoError(t, err)
	require.Len(t, chosen, 2)
	assert.Equal(t, "pod start", chosen[1].name)
	chosen, err = chooseTables(tables(), "")
	require.NoError(t, err)
	assert.Len(t, chosen, len(tables()))
	for _, list := range []string{"plugnis", "plugins,", "machine"} {
		_, err = chooseTables(tables(), list)
		require.ErrorContains(t, err, "no measured table", list)
	}
}

func TestMachineNamesRepeatedTables(t *testing.T) {
	rows := machine(parse("date: 2026-01-01\nrepeated agent: 2026-01-02\nrepeated agent: 2026-01-03\n"))
	assert.Equal(t, "2026-01-01; agent: 2026-01-03", rows[1][0])
}

func TestFigure(t *testing.T) {
	for value, want := range map[float64]string{
		0: "0", 0.00512: "0.0051", 0.5: "0.50", -0.25: "-0.25", 1: "1.00", 15.84: "15.8", 118.4: "118", 3100.7: "3101",
	} {
		assert.Equal(t, want, figure(value))
	}
}
