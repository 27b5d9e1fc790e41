package interop_test

import (
	"go/ast"
	"go/parser"
	"go/token"
	"maps"
	"path/filepath"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// referenceInputs returns the inputs of the reference plugins bridge and host-local, from
// their source: keys of the configuration as paths, and keys of CNI_ARGS.
func referenceInputs(t *testing.T) []string {
	t.Helper()
	const plugins, cni = "github.com/containernetworking/plugins", "github.com/containernetworking/cni"
	s := source{
		"bridge":     declarations(t, plugins, "plugins/main/bridge"),
		"host-local": declarations(t, plugins, "plugins/ipam/host-local/backend/allocator"),
		"types":      declarations(t, cni, "pkg/types"),
	}
	// Its own UnmarshalJSON reads the fields of another type.
	s["types"]["Route"] = s["types"]["route"]

	found := map[string]bool{}
	for pkg, names := range map[string][2]string{
		"bridge": {"NetConf", "MacEnvArgs"}, "host-local": {"Net", "IPAMEnvArgs"},
	} {
		for _, key := range s.keys(pkg, s.of(t, pkg, names[0]), "", jsonName) {
			found[key] = true
		}
		for _, key := range s.keys(pkg, s.of(t, pkg, names[1]), "CNI_ARGS", fieldName) {
			found[key] = true
		}
	}
	return slices.Sorted(maps.Keys(found))
}

// source has the types that packages declare.
type source map[string]map[string]ast.Expr

func declarations(t *testing.T, module, dir string) map[string]ast.Expr {
	t.Helper()
	root := command(t, "go", "list", "-m", "-f", "{{.Dir}}", module)
	files, err := filepath.Glob(filepath.Join(root, dir, "*.go"))
	require.NoError(t, err)
	found := map[string]ast.Expr{}
	for _, file := range files {
		parsed, err := parser.ParseFile(token.NewFileSet(), file, nil, parser.SkipObjectResolution)
		require.NoError(t, err)
		ast.Inspect(parsed, func(n ast.Node) bool {
			if spec, ok := n.(*ast.TypeSpec); ok {
				found[spec.Name.Name] = spec.Type
			}
			return true
		})
	}
	return found
}

func (s source) of(t *testing.T, pkg, name string) ast.Expr {
	t.Helper()
	require.Contains(t, s[pkg], name, "the reference has renamed its configuration")
	return s[pkg][name]
}

// keys returns the path of a value, or of all values in it.
func (s source) keys(pkg string, of ast.Expr, path string, name func(*ast.Field) string) []string {
	switch of := of.(type) {
	case *ast.StarExpr:
		return s.keys(pkg, of.X, path, name)
	case *ast.ArrayType:
		return s.keys(pkg, of.Elt, path, name)
	case *ast.SelectorExpr:
		from := of.X.(*ast.Ident).Name
		if declared := s[from][of.Sel.Name]; declared != nil {
			return s.keys(from, declared, path, name)
		}
	case *ast.Ident:
		if declared := s[pkg][of.Name]; declared != nil {
			return s.keys(pkg, declared, path, name)
		}
	case *ast.StructType:
		var keys []string
		for _, field := range of.Fields.List {
			inner := path
			if len(field.Names) > 0 {
				key := name(field)
				if key == "-" || !ast.IsExported(field.Names[0].Name) {
					continue
				}
				inner = join(path, key)
			}
			keys = append(keys, s.keys(pkg, field.Type, inner, name)...)
		}
		return keys
	}
	return []string{path}
}

func join(path, key string) string {
	if path == "" {
		return key
	}
	return path + "." + key
}

// jsonName returns the key of a field in a configuration.
func jsonName(field *ast.Field) string {
	if field.Tag != nil {
		tag, _ := strconv.Unquote(field.Tag.Value)
		if name, _, _ := strings.Cut(reflect.StructTag(tag).Get("json"), ","); name != "" {
			return name
		}
	}
	return field.Names[0].Name
}

// fieldName returns the key of a field in CNI_ARGS.
func fieldName(field *ast.Field) string { return field.Names[0].Name }
