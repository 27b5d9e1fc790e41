package extension

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/btf"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/extension/internal/wire"
	"github.com/cnikit/cnikit/datapath/internal/bpf"
	"github.com/cnikit/cnikit/internal/disk"
)

// operation is one Instrument call, with its directory in bpffs. Running hooks never depend on that directory.
type operation struct {
	*loadState
	dir       string
	message   *wire.InstrumentRequest
	functions []function // of the slots
	pinned    int
}

// function identifies a function of a loaded program.
type function struct {
	btf btf.ID
	id  btf.TypeID
}

// loadTarget returns the function for which a program was loaded. Its BTF is 0 once the program has been attached.
func loadTarget(program *ebpf.Program) (function, error) {
	const attachBTFObjID, attachBTFID = 220 / 4, 224 / 4 // in struct bpf_prog_info
	info := make([]uint32, attachBTFID+1)
	err := bpf.Info(program, info)
	return function{btf.ID(info[attachBTFObjID]), btf.TypeID(info[attachBTFID])}, err
}

const hooksDir = "hooks"

// withOperation calls fn with a new operation. The extension can write only to the operation's subdirectories, and
// cannot replace them.
func (st *loadState) withOperation(fn func(*operation) error) error {
	op := &operation{loadState: st, dir: st.host.path(operationsDir, newUUID())}
	op.message = &wire.InstrumentRequest{
		AttachmentContext: st.request.AttachmentContext, Config: st.request.Config, Cookie: st.result().response.Cookie,
	}

	defer func() {
		// The rename stops an extension that is still pinning after its deadline.
		_ = os.Rename(op.dir, op.dir+"-ended")
		_ = os.RemoveAll(op.dir + "-ended")
	}()

	if err := makeOperationDir(op.dir, st.session.uid); err != nil {
		return err
	}
	return fn(op)
}

// makeOperationDir creates the directory of an operation, with subdirectories that belong to the extension's user.
// Its errors name only the parent, because each attempt has another directory.
func makeOperationDir(dir string, uid int) error {
	parent := filepath.Dir(dir)
	if err := makeDir(dir, 0o711); err != nil {
		return disk.HideTemporary(parent, err)
	}

	for _, path := range []string{filepath.Join(dir, hooksDir), filepath.Join(dir, pinsDir)} {
		if err := makeDir(path, 0o700); err != nil {
			return disk.HideTemporary(parent, err)
		}
		if err := os.Lchown(path, uid, -1); err != nil {
			return disk.HideTemporary(parent, err)
		}
	}
	return nil
}

// makeDir creates a directory with exactly this mode, whatever the umask.
func makeDir(path string, mode os.FileMode) error {
	if err := os.MkdirAll(path, mode); err != nil {
		return err
	}
	return os.Chmod(path, mode)
}

// pinForExtension pins an object for the extension, which would need CAP_SYS_ADMIN to open it by its ID.
func (op *operation) pinForExtension(object bpf.Object) (string, error) {
	op.pinned++
	path := filepath.Join(op.dir, fmt.Sprint("lent-", op.pinned))
	if err := bpf.Pin(object, path); err != nil {
		return path, err
	}
	return path, os.Lchown(path, op.session.uid, -1)
}

// sendMaps gives an extension the maps of its linked object.
func (op *operation) sendMaps(ctx context.Context) error {
	previous, err := op.entry.handover.prepare()
	if err != nil {
		return err
	}
	defer closeAll(previous)

	opened, err := op.entry.openMaps()
	if err != nil {
		return err
	}
	defer closeAll(opened)

	all := func(string) bool { return true }
	if op.message.ObjectMaps, err = op.exportMaps(opened, all); err != nil {
		return err
	}
	if op.message.PreviousMaps, err = op.exportMaps(previous, all); err != nil {
		return err
	}
	return op.callInstrument(ctx, &wire.InstrumentResponse{})
}

// exportMaps returns the maps' IDs for an Instrument request, and pins the granted maps so the extension can open them.
func (op *operation) exportMaps(all map[string]*ebpf.Map,
	granted func(string) bool,
) (map[string]*wire.Object, error) {
	objects := map[string]*wire.Object{}
	ids, err := mapIDs(all)
	for name, id := range ids {
		objects[name] = &wire.Object{Id: uint32(id)}
		if granted(name) && err == nil {
			objects[name].PinPath, err = op.pinForExtension(all[name])
		}
	}
	return objects, err
}

// instrument has the extension load the programs for its slots, and moves them to an entry. It returns the host maps
// that they use.
func (op *operation) instrument(ctx context.Context, c *ebpf.Collection,
	slots []datapath.SlotInfo, e *entry,
) (map[string]ebpf.MapID, error) {
	dir, err := os.Open(filepath.Join(op.dir, hooksDir))
	if err != nil {
		return nil, err
	}
	defer func() { _ = dir.Close() }()

	if err := op.completeRequest(c, slots); err != nil {
		return nil, err
	}
	var response wire.InstrumentResponse
	if err := op.callInstrument(ctx, &response); err != nil {
		return nil, err
	}
	if n := len(response.Receipts); n != 0 && n != len(slots) {
		return nil, fmt.Errorf("it sent %d receipts for %d hooks", n, len(slots))
	}

	checker := programChecker{operation: op, receipts: response.Receipts, hostMaps: map[string]ebpf.MapID{}}
	var errs []error
	for i, s := range slots {
		program, err := openPin(dir, strconv.Itoa(i), op.session.uid)
		if err == nil {
			if err = checker.check(i, program); err == nil {
				err = bpf.Pin(program, e.programPin(s.Hook.Entrypoint, s.Hook.Name))
			}
			err = errors.Join(err, program.Close())
		}
		if err != nil {
			errs = append(errs, fmt.Errorf("hook %q at %q: %w", s.Hook.Name, s.Hook.Entrypoint, err))
		}
	}

	errs = append(errs, os.Rename(op.message.Pins, filepath.Join(e.dir, pinsDir)))
	return checker.hostMaps, errors.Join(errs...)
}

// completeRequest adds the loaded collection and the slots to the Instrument request, and pins the slots' target
// programs for the extension.
func (op *operation) completeRequest(c *ebpf.Collection, slots []datapath.SlotInfo) error {
	maps, err := op.exportMaps(c.Maps, op.granted)
	if err != nil {
		return err
	}

	programs, types := map[string]*wire.Object{}, map[string]btf.ID{}
	for name, program := range c.Programs {
		info, err := program.Info()
		if err != nil {
			return err
		}
		id, _ := info.ID()
		programs[name] = &wire.Object{Id: uint32(id)}
		types[name], _ = info.BTFID()
	}
	op.message.Collection = &wire.Collection{Programs: programs, Maps: maps}
	op.message.Pins = filepath.Join(op.dir, pinsDir)
	if op.message.MapDir, err = op.host.makeMapDir(op.Name, op.session.uid); err != nil {
		return err
	}

	for i, s := range slots {
		f, err := findFunction(types[s.Entrypoint], s.Function)
		if err != nil {
			return fmt.Errorf("read the types of %q, which needs CAP_SYS_ADMIN in the host: %w", s.Entrypoint, err)
		}
		target := &wire.AttachTarget{ProgramId: programs[s.Entrypoint].Id, SubprogName: s.Function, BtfId: uint32(f.id)}
		if target.PinPath, err = op.pinForExtension(c.Programs[s.Entrypoint]); err != nil {
			return err
		}

		op.functions = append(op.functions, f)
		op.message.Hooks = append(op.message.Hooks, &wire.Slot{
			Type: encodeKind(s.Hook.Kind), Target: s.Hook.Entrypoint, Name: s.Hook.Name, AttachTarget: target,
			PinPath: filepath.Join(op.dir, hooksDir, strconv.Itoa(i)),
		})
	}
	return nil
}

func findFunction(types btf.ID, name string) (function, error) {
	handle, err := btf.NewHandleFromID(types)
	if err != nil {
		return function{}, err
	}
	defer func() { _ = handle.Close() }()

	spec, err := handle.Spec(nil)
	if err != nil {
		return function{}, err
	}

	var f *btf.Func
	if err := spec.TypeByName(name, &f); err != nil {
		return function{}, err
	}
	id, err := spec.TypeID(f)
	return function{types, id}, err
}

// programChecker checks the programs that an extension has pinned.
type programChecker struct {
	*operation
	receipts []*wire.Receipt
	seen     []ebpf.ProgramID // one program may fill several slots, and is loaded for the first
	hostMaps map[string]ebpf.MapID
}

// check verifies that a pinned program may fill a slot: it must be an Extension that the session's user loaded for this
// slot, use only granted host maps, and match its receipt if there is one.
func (in *programChecker) check(slot int, program *ebpf.Program) error {
	info, err := program.Info()
	if err != nil {
		return err
	}
	if info.Type != ebpf.Extension {
		return fmt.Errorf("the program has the type %v, not Extension", info.Type)
	}

	id, _ := info.ID()
	target, err := loadTarget(program)
	errs := []error{err, in.checkMaps(info)}
	if target.btf != 0 && target != in.functions[slot] && !slices.Contains(in.seen, id) {
		errs = append(errs, errors.New("the program was loaded for another target"))
	}
	in.seen = append(in.seen, id)

	if uid, _ := info.CreatedByUID(); int(uid) != in.session.uid {
		errs = append(errs, fmt.Errorf("the program was loaded by user %d, not %d", uid, in.session.uid))
	}

	if len(in.receipts) > 0 {
		const format = "%.15q with tag %.16q"
		got := fmt.Sprintf(format, info.Name, info.Tag)
		want := fmt.Sprintf(format, in.receipts[slot].Name, in.receipts[slot].Tag)
		if got != want {
			errs = append(errs, fmt.Errorf("the program is %s, and the receipt is for %s", got, want))
		}
	}
	return errors.Join(errs...)
}

// checkMaps adds the host maps that a program uses to hostMaps, and fails for those that are not granted.
func (in *programChecker) checkMaps(info *ebpf.ProgramInfo) (err error) {
	used, _ := info.MapIDs()
	for name, m := range in.message.Collection.Maps {
		if id := ebpf.MapID(m.Id); slices.Contains(used, id) {
			in.hostMaps[name] = id
			if !in.granted(name) {
				err = errors.Join(err, errWithheld(name))
			}
		}
	}
	return err
}
