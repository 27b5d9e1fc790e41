package cni

import (
	"encoding"
	"encoding/json"
	"fmt"
	"reflect"
	"slices"
	"strconv"
	"strings"
)

// Args are the generic arguments of CNI_ARGS, in order.
type Args []Arg

// Arg is one argument.
type Arg struct {
	Key, Value string
}

// ParseArgs parses the format "KEY=value;KEY=value". A value may contain '='. Empty
// pieces, such as the one after a trailing ';', are skipped.
func ParseArgs(s string) (Args, error) {
	var args Args
	for piece := range strings.SplitSeq(s, ";") {
		if piece == "" {
			continue
		}

		key, value, ok := strings.Cut(piece, "=")
		if !ok || key == "" {
			return nil, fmt.Errorf("parse arguments: %q is not KEY=value", piece)
		}
		args = append(args, Arg{key, value})
	}
	return args, nil
}

// salvageArgs returns the pieces that are KEY=value, and drops the others.
func salvageArgs(s string) (args Args) {
	for piece := range strings.SplitSeq(s, ";") {
		if parsed, err := ParseArgs(piece); err == nil {
			args = append(args, parsed...)
		}
	}
	return args
}

// Get returns the first value of key.
func (a Args) Get(key string) (string, bool) {
	for _, arg := range a {
		if arg.Key == key {
			return arg.Value, true
		}
	}
	return "", false
}

// Validate reports an argument that CNI_ARGS cannot carry. The format has no escapes: a
// ';' in a value would add further arguments.
func (a Args) Validate() error {
	for _, arg := range a {
		switch {
		case arg.Key == "":
			return fmt.Errorf("argument %q=%q: the key is empty", arg.Key, arg.Value)
		case strings.ContainsAny(arg.Key, "=;\x00"):
			return fmt.Errorf("argument %q: the key contains '=', ';' or a zero byte", arg.Key)
		case strings.ContainsAny(arg.Value, ";\x00"):
			return fmt.Errorf("argument %q=%q: the value contains ';' or a zero byte", arg.Key, arg.Value)
		}
	}
	return nil
}

// String renders the form that ParseArgs reads. See [Args.Validate].
func (a Args) String() string {
	pieces := make([]string, len(a))
	for i, arg := range a {
		pieces[i] = arg.Key + "=" + arg.Value
	}
	return strings.Join(pieces, ";")
}

// Pod is what a container runtime tells a plugin about a Kubernetes pod. For its labels, containers and Namespace, see
// [github.com/cnikit/cnikit/cni/kubepod].
type Pod struct {
	Namespace, Name string
	UID             string // of a static pod: not the UID of its mirror in the API

	// Annotations is nil unless the plugin's configuration declares the capability
	// "io.kubernetes.cri.pod-annotations" and the runtime supports it. Whoever creates the pod chooses them.
	Annotations map[string]string
}

// Pod returns the pod of the request. It is the zero value outside Kubernetes, and for STATUS and GC.
func (r *Request[C]) Pod() Pod {
	var config struct {
		RuntimeConfig struct {
			Annotations map[string]string `json:"io.kubernetes.cri.pod-annotations"`
		}
	}
	_ = json.Unmarshal(r.RawConfig, &config) // runtimes write only strings there

	pod := Pod{Annotations: config.RuntimeConfig.Annotations}
	pod.Namespace, _ = r.Args.Get("K8S_POD_NAMESPACE")
	pod.Name, _ = r.Args.Get("K8S_POD_NAME")
	pod.UID, _ = r.Args.Get("K8S_POD_UID")
	return pod
}

// delegateArgs returns CNI_ARGS for a delegate. The delegate may not know its caller's arguments,
// so IgnoreUnknown is always 1. Pieces that are not KEY=value are dropped, because
// containernetworking/cni rejects them even on DEL, including the empty piece after a trailing semicolon.
func delegateArgs(given string) string {
	args := slices.DeleteFunc(salvageArgs(given), func(a Arg) bool { return a.Key == ignoreUnknown })
	if len(args) == 0 {
		return ""
	}

	return append(Args{{ignoreUnknown, "1"}}, args...).String()
}

// ignoreUnknown is the argument with which a runtime lets plugins ignore unknown
// arguments.
const ignoreUnknown = "IgnoreUnknown"

// DecodeArgs reads arguments into a struct of type T:
//
//	type podArgs struct {
//		Namespace string     `cni:"K8S_POD_NAMESPACE"`
//		Name      string     `cni:"K8S_POD_NAME"`
//		Address   netip.Addr `cni:"IP"`
//	}
//	args, err := cni.DecodeArgs[podArgs](r.Args)
//
// An argument goes into the exported field whose tag is its key, or whose name is its
// key if the field has no tag. The tag "-" skips a field. Fields are strings, numbers,
// booleans (true, false, 1, 0), an [encoding.TextUnmarshaler], or pointers to those,
// which stay nil if the argument is absent. Fields of embedded structs are included.
// The order of the arguments does not matter, except that the first one wins if a key
// is repeated, as in [Args.Get].
//
// An argument without a field is an error unless IgnoreUnknown is true; it may appear
// anywhere in the list. All errors are reported at once, with
// [CodeInvalidEnvironment], and name CNI_ARGS, key and value.
func DecodeArgs[T any](args Args) (T, error) {
	var into T
	d := argsDecoder{fields: map[string]reflect.Value{}}
	if err := d.collect(reflect.ValueOf(&into).Elem()); err != nil {
		return into, Errorf(CodeInternal, "decode arguments into %T: %w", into, err)
	}

	d.decode(args)
	if len(d.faults) > 0 {
		return into, Errorf(CodeInvalidEnvironment, "invalid CNI_ARGS: %s", strings.Join(d.faults, "; "))
	}
	return into, nil
}

// argsDecoder decodes CNI_ARGS into a struct. It collects all faults instead of stopping at the first.
type argsDecoder struct {
	fields map[string]reflect.Value
	faults []string
}

// collect indexes the fields of a struct by their argument keys.
func (d *argsDecoder) collect(v reflect.Value) error {
	if v.Kind() != reflect.Struct {
		return fmt.Errorf("it is not a struct")
	}

	for i := range v.NumField() {
		field := v.Type().Field(i)
		key, tagged := field.Tag.Lookup("cni")
		switch {
		case key == "-":
		case field.Anonymous && !tagged && field.Type.Kind() == reflect.Struct:
			if err := d.collect(v.Field(i)); err != nil {
				return err
			}
		case !field.IsExported():
		case !decodable(field.Type):
			return fmt.Errorf("field %s has type %v; use text, a number, a boolean or a TextUnmarshaler", field.Name, field.Type)
		case tagged:
			d.fields[key] = v.Field(i)
		default:
			d.fields[field.Name] = v.Field(i)
		}
	}
	return nil
}

// decodable reports whether setText supports a field of type t.
func decodable(t reflect.Type) bool {
	if t.Kind() == reflect.Pointer {
		t = t.Elem()
	}

	if reflect.PointerTo(t).Implements(reflect.TypeFor[encoding.TextUnmarshaler]()) {
		return true
	}

	switch t.Kind() {
	case reflect.String, reflect.Bool, reflect.Float32, reflect.Float64,
		reflect.Int, reflect.Int8, reflect.Int16, reflect.Int32, reflect.Int64,
		reflect.Uint, reflect.Uint8, reflect.Uint16, reflect.Uint32, reflect.Uint64:
		return true
	}
	return false
}

// decode stores each argument in its field. If a key is repeated, the first value wins.
func (d *argsDecoder) decode(args Args) {
	lenient := d.lenient(args)
	seen := map[string]bool{}
	for _, arg := range args {
		field, known := d.fields[arg.Key]
		switch {
		case seen[arg.Key]:
		case known:
			if err := setText(field, arg.Value); err != nil {
				d.fault(arg, err.Error())
			}
		case arg.Key != ignoreUnknown && !lenient:
			d.fault(arg, "is unknown to this plugin; leave it out, or add "+ignoreUnknown+"=true")
		}
		seen[arg.Key] = true
	}
}

// lenient reports whether unknown arguments are ignored.
func (d *argsDecoder) lenient(args Args) bool {
	value, ok := args.Get(ignoreUnknown)
	if !ok {
		return false
	}

	lenient, err := strconv.ParseBool(strings.ToLower(value))
	if err != nil {
		d.fault(Arg{ignoreUnknown, value}, "is not true or false")
	}
	return lenient
}

func (d *argsDecoder) fault(arg Arg, reason string) {
	d.faults = append(d.faults, fmt.Sprintf("%s=%q: %s", arg.Key, shorten(arg.Value, 200), reason))
}

// setText parses text into a field. An error is worded to follow the argument in a message.
func setText(v reflect.Value, text string) error {
	if v.Kind() == reflect.Pointer {
		v.Set(reflect.New(v.Type().Elem()))
		v = v.Elem()
	}

	if u, ok := reflect.TypeAssert[encoding.TextUnmarshaler](v.Addr()); ok {
		return u.UnmarshalText([]byte(text))
	}

	switch {
	case v.Kind() == reflect.String:
		v.SetString(text)
	case v.Kind() == reflect.Bool:
		b, err := strconv.ParseBool(strings.ToLower(text))
		if err != nil {
			return fmt.Errorf("is not true or false")
		}
		v.SetBool(b)
	case v.CanInt():
		n, err := strconv.ParseInt(text, 10, v.Type().Bits())
		if err != nil {
			return fmt.Errorf("is not a whole number (%v)", v.Kind())
		}
		v.SetInt(n)
	case v.CanUint():
		n, err := strconv.ParseUint(text, 10, v.Type().Bits())
		if err != nil {
			return fmt.Errorf("is not a whole number (%v)", v.Kind())
		}
		v.SetUint(n)
	case v.CanFloat():
		n, err := strconv.ParseFloat(text, v.Type().Bits())
		if err != nil {
			return fmt.Errorf("is not a number")
		}
		v.SetFloat(n)
	}
	return nil
}
