// Command runtime uses libcni as containerd does: it loads the first conflist after each change in the directory
// itself. For each line of input it adds and deletes a pod, and prints the result's search domains or the error.
// The module that pins libcni builds it.
//
//	runtime CONF_DIR BIN_DIR CACHE_DIR new|old
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"

	"github.com/containernetworking/cni/libcni"
	current "github.com/containernetworking/cni/pkg/types/100"
	"github.com/fsnotify/fsnotify"
)

func main() {
	watcher, err := fsnotify.NewWatcher()
	if err == nil {
		err = watcher.Add(os.Args[1])
	}
	if err != nil {
		panic(err)
	}

	var mu sync.Mutex
	list, err := load()
	go func() {
		for event := range watcher.Events {
			if !event.Has(fsnotify.Create) && !event.Has(fsnotify.Chmod) {
				mu.Lock()
				list, err = load()
				mu.Unlock()
			}
		}
	}()

	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		mu.Lock()
		loaded, failure := list, err
		mu.Unlock()

		if failure == nil {
			failure = runPod(loaded)
		}
		if failure != nil {
			fmt.Printf("error: %q\n", failure)
		}
	}
}

func load() (*libcni.NetworkConfigList, error) {
	files, _ := libcni.ConfFiles(os.Args[1], []string{".conf", ".conflist", ".json"})
	if len(files) == 0 {
		return nil, errors.New("no network")
	}
	if os.Args[4] == "new" {
		return libcni.ConfListFromFile(files[0])
	}

	text, err := os.ReadFile(files[0]) // as libcni did before 1.3
	if err != nil {
		return nil, err
	}
	return libcni.ConfListFromBytes(text)
}

func runPod(list *libcni.NetworkConfigList) error {
	runtime := libcni.NewCNIConfigWithCacheDir(os.Args[2:3], os.Args[3], nil)
	pod := &libcni.RuntimeConf{ContainerID: "c1", IfName: "eth0", NetNS: "/proc/self/ns/net"}
	added, err := runtime.AddNetworkList(context.Background(), list, pod)
	if err != nil {
		return err
	}
	if err := runtime.DelNetworkList(context.Background(), list, pod); err != nil {
		return err
	}

	result, err := current.GetResult(added)
	if err == nil {
		fmt.Println(strings.Join(result.DNS.Search, " "))
	}
	return err
}
