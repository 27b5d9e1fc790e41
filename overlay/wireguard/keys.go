package wireguard

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"golang.zx2c4.com/wireguard/wgctrl/wgtypes"

	"github.com/cnikit/cnikit/internal/disk"
)

// Keys has the public keys of a node, in base64.
type Keys struct {
	Current string `json:"current"`
	Next    string `json:"next,omitempty"` // empty unless a rotation is pending
}

// Published returns the key that the other nodes need in [PublicKeyData]: Next, or else Current.
func (k Keys) Published() string { return cmp.Or(k.Next, k.Current) }

// ReadKeys returns the public keys for a [Config].KeyFile. If the file is missing, the error matches [fs.ErrNotExist].
func ReadKeys(keyFile string) (Keys, error) {
	next, err := readSecret(nextOf(keyFile)) // first, so that a rotation that ends meanwhile is not missed
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return Keys{}, err
	}
	current, err := readSecret(keyFile)
	if err != nil {
		return Keys{}, err
	}

	keys := Keys{Current: current.public()}
	if next.public() != keys.Current {
		keys.Next = next.public()
	}
	return keys, nil
}

// MakeKey is like [ReadKeys], but first makes a key if the file is missing. A backend does the same, so MakeKey is only
// needed for a key that is published before the backend runs.
func MakeKey(keyFile string) (Keys, error) {
	if err := makeSecret(keyFile); err != nil {
		return Keys{}, err
	}
	return ReadKeys(keyFile)
}

// Rotate creates a node's next key, in the file keyFile+".next". Any process may call it, whether or not the backend
// runs. If a rotation is pending, Rotate returns its keys. If keyFile is missing, the error matches [fs.ErrNotExist].
//
// A device has only one key, so a rotation leaves a gap in the traffic, which these steps keep short.
// The backend advertises the next key, but uses the current one until the topology shows the next key for this node.
// So the node and its peers change at about the same time, and a source that is down only delays the rotation.
// The rotation is complete when [ReadKeys] returns the key as Current; the former private key is removed by then.
func Rotate(keyFile string) (Keys, error) {
	if keys, err := ReadKeys(keyFile); err != nil || keys.Next != "" {
		return keys, err
	}

	if err := makeSecret(nextOf(keyFile)); err != nil {
		return Keys{}, err
	}
	return ReadKeys(keyFile)
}

func nextOf(keyFile string) string { return keyFile + ".next" }

// A secret is a private key, or none. It is a pointer, so that package fmt does not print the key.
type secret struct {
	key   *wgtypes.Key
	loose bool // the file's mode gives access to the group or to others
}

// public returns the public key in base64, or "".
func (s secret) public() string {
	if s.key == nil {
		return ""
	}
	return s.key.PublicKey().String()
}

// readSecret reads a file in the format of "wg genkey". Its errors never quote the content.
func readSecret(path string) (secret, error) {
	damaged := func(reason string) error {
		return fmt.Errorf("key file %s: %s; restore the file, or remove it", path, reason)
	}

	info, err := os.Stat(path)
	if err != nil {
		return secret{}, fmt.Errorf("read key: %w", err)
	}
	if !info.Mode().IsRegular() { // a named pipe would block
		return secret{}, damaged("is not a regular file")
	}

	f, err := os.Open(path)
	if err != nil {
		return secret{}, fmt.Errorf("read key: %w", err)
	}
	defer func() { _ = f.Close() }()
	text, err := io.ReadAll(io.LimitReader(f, 1024))
	if err != nil {
		return secret{}, fmt.Errorf("read key: %w", err)
	}

	key, ok := parseKey(strings.TrimSpace(string(text)))
	if !ok {
		return secret{}, damaged("does not contain a key of 32 bytes in base64")
	}
	return secret{key: &key, loose: info.Mode().Perm()&0o077 != 0}, nil
}

// parseKey decodes a base64 key and reports whether it is valid. All zeros is not: it means "no key" to the device.
func parseKey(text string) (wgtypes.Key, bool) {
	key, err := wgtypes.ParseKey(text)
	return key, err == nil && key != wgtypes.Key{}
}

// makeSecret stores a new key, unless the file exists.
func makeSecret(path string) error {
	if _, err := os.Stat(path); !errors.Is(err, fs.ErrNotExist) {
		return nil // the reader reports other errors
	}

	key, err := wgtypes.GeneratePrivateKey()
	if err != nil {
		return fmt.Errorf("generate key: %w", err)
	}
	return storeSecret(path, secret{key: &key})
}

// A key file has the temporary name "." + its name + "." + random text + tempSuffix while it is being written.
const tempSuffix = ".tmp"

func tempPrefix(path string) string { return "." + filepath.Base(path) + "." }

// storeSecret writes a key file, unless it exists. If two processes race, the first wins, because its key may already
// be published.
func storeSecret(path string, s secret) error {
	if err := disk.MakeDir(filepath.Dir(path), 0o700); err != nil {
		return fmt.Errorf("store key: %w", err)
	}

	// A running backend cannot tell our temporary file from that of a crash, and may remove it.
	const attempts = 3
	var err error
	for range attempts {
		if err = linkSecret(path, s); !errors.Is(err, fs.ErrNotExist) {
			break
		}
	}
	if err != nil {
		return fmt.Errorf("store key: %w", err)
	}
	return nil
}

// linkSecret writes a temporary file and links it to path. Unlike a rename, a link never replaces an existing file.
func linkSecret(path string, s secret) error {
	complete, err := disk.Stage(path, tempPrefix(path)+"*"+tempSuffix, strings.NewReader(s.key.String()+"\n"), 0o600)
	if err != nil {
		return err
	}

	if err = disk.HideTemporary(path, os.Link(complete, path)); errors.Is(err, fs.ErrExist) {
		err = nil
	}
	return errors.Join(err, disk.Discard(complete, path)) // Discard also syncs the directory
}

// removeLeftovers removes the temporary files of the current and the next key. After a crash they keep a private key,
// which would outlive its key file.
func removeLeftovers(keyFile string) error {
	dir := filepath.Dir(keyFile)
	entries, err := os.ReadDir(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}

	for _, e := range entries {
		if !e.IsDir() && strings.HasPrefix(e.Name(), tempPrefix(keyFile)) && strings.HasSuffix(e.Name(), tempSuffix) {
			err = errors.Join(err, disk.Remove(filepath.Join(dir, e.Name())))
		}
	}
	return err
}

// removeSecrets removes all private keys. The current one goes last, so that [wasUsed] shows an unfinished removal.
func removeSecrets(keyFile string) error {
	if err := removeLeftovers(keyFile); err != nil {
		return err
	}

	for _, path := range []string{nextOf(keyFile), keyFile, usedOf(keyFile)} {
		if _, err := os.Lstat(path); errors.Is(err, fs.ErrNotExist) {
			continue // a read-only disk refuses to remove even a missing file
		}
		if err := disk.Remove(path); err != nil {
			return err
		}
	}
	return nil
}

// usedOf returns the file with the public key that a backend has last run with. After a reboot, only this file tells a
// former key from one that [MakeKey] has prepared for a later backend.
func usedOf(keyFile string) string { return keyFile + ".used" }

// recordUse records that a backend runs with the key in keyFile.
func recordUse(keyFile string) error {
	current, err := readSecret(keyFile)
	if err != nil || wasUsed(keyFile) {
		return err
	}
	return disk.Replace(usedOf(keyFile), tempPrefix(keyFile)+"*"+tempSuffix, []byte(current.public()+"\n"), 0o600)
}

// wasUsed reports whether keyFile has a key that a backend has run with.
func wasUsed(keyFile string) bool {
	used, err := readSecret(usedOf(keyFile)) // public keys have the same format
	if err != nil {
		return false
	}
	current, err := readSecret(keyFile)
	return err == nil && current.public() == used.key.String()
}
