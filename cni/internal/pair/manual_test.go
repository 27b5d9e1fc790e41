package pair_test

import (
	"encoding/json"
	"maps"
	"reflect"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/portmap"
	"github.com/cnikit/cnikit/cni/ptp"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

const manual = "../../../docs/reference/plugins.md"

func TestManualHasEveryKey(t *testing.T) {
	assert.Equal(t, keysOf(reflect.TypeFor[bridge.Config](), ""), documented(t, "both", "bridge"), "bridge")
	assert.Equal(t, keysOf(reflect.TypeFor[ptp.Config](), ""), documented(t, "both"), "ptp")
	assert.Equal(t, keysOf(reflect.TypeFor[portmap.Config](), ""), documented(t, "portmap"), "portmap")
}

func TestConfigurationOfTheManual(t *testing.T) {
	text, _ := testenv.Section(t, manual, "```json\n", "```")
	var list struct{ Plugins []json.RawMessage }
	require.NoError(t, json.Unmarshal([]byte(text), &list))
	require.Len(t, list.Plugins, 2)
	var config bridge.Config
	require.NoError(t, json.Unmarshal(list.Plugins[0], &config))
	require.NoError(t, config.Validate())
	assert.True(t, config.IsDefaultGateway && config.IPMasq && config.HairpinMode, "%+v", config)
}

// documented returns the keys in some tables of the manual, with their types.
func documented(t *testing.T, tables ...string) map[string]string {
	keys := map[string]string{}
	for _, name := range tables {
		table, _ := testenv.Section(t, manual, "<!-- keys of "+name+": begin -->", "<!-- keys of "+name+": end -->")
		for row := range strings.Lines(table) {
			if !strings.HasPrefix(row, "| `") {
				continue
			}
			cells := strings.Split(row, "|")
			for key := range strings.SplitSeq(cells[1], ",") {
				key = strings.Trim(key, " `†")
				assert.NotContains(t, keys, key, "the manual has the key twice")
				keys[key] = strings.TrimSpace(cells[2])
			}
		}
	}
	return keys
}

// keysOf returns the paths of the values in a type, with their types in JSON.
func keysOf(typ reflect.Type, path string) map[string]string {
	switch kind := typ.Kind(); {
	case kind == reflect.Pointer:
		return keysOf(typ.Elem(), path)
	case kind == reflect.Slice && typ.Elem().Kind() == reflect.Struct:
		return keysOf(typ.Elem(), path+"[]")
	case kind != reflect.Struct:
		names := map[reflect.Kind]string{
			reflect.Bool: "boolean", reflect.Int: "number", reflect.String: "string", reflect.Slice: "list",
		}
		return map[string]string{strings.TrimPrefix(path, "."): names[kind]}
	}
	keys := map[string]string{}
	for _, field := range reflect.VisibleFields(typ) {
		name, _, _ := strings.Cut(field.Tag.Get("json"), ",")
		if field.IsExported() && !field.Anonymous && name != "-" {
			maps.Copy(keys, keysOf(field.Type, path+"."+name))
		}
	}
	return keys
}
