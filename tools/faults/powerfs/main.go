// Command powerfs mounts a file system in memory that can lose its power. It needs root.
//
//	powerfs MOUNTPOINT SEED
//
// It answers each line of its input with one line, and unmounts at the end of the input:
//
//	sync            makes everything durable
//	fail-after N    fails all operations from the Nth step on, or at once for 0; see disk.step
//	fail-after N R  the same, counted from the first step that matches the regular expression R
//	refuse-links    refuses hard links until the next cycle
//	cycle           loses the power and mounts what is left; answers "during" and the failed step, or "idle"
package main

import (
	"bufio"
	"cmp"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"regexp"
	"strconv"
	"strings"
	"syscall"

	"github.com/hanwen/go-fuse/v2/fs"
	"github.com/hanwen/go-fuse/v2/fuse"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}

func main() {
	path, random := os.Args[1], rand.New(rand.NewPCG(must(strconv.ParseUint(os.Args[2], 10, 64)), 0))
	d := &disk{}
	d.root = d.newNode("/", syscall.S_IFDIR|0o700)
	mount := func() *fuse.Server {
		options := fuse.MountOptions{DirectMountStrict: true, DisableXAttrs: true, MaxWrite: 512 << 10}
		return must(fs.Mount(path, &inode{disk: d, node: d.root}, &fs.Options{MountOptions: options}))
	}
	server := mount()
	defer syscall.Unmount(path, syscall.MNT_DETACH)
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		command, argument, _ := strings.Cut(input.Text(), " ")
		answer := "ok"
		// The kernel's caches go with the mount.
		if command == "cycle" {
			must(0, server.Unmount())
		}
		d.Lock()
		switch command {
		case "sync":
			d.settle(func() bool { return true })
		case "fail-after":
			count, pattern, _ := strings.Cut(argument, " ")
			d.firstStep = regexp.MustCompile(pattern)
			if d.stepsLeft = must(strconv.Atoi(count)); d.stepsLeft == 0 {
				d.failed = cmp.Or(d.failed, "idle")
			}
		case "refuse-links":
			d.refusesLinks = true
		case "cycle":
			answer = cmp.Or(d.failed, "idle")
			share := []float64{0, 0, 0.5, 0.9}[random.IntN(4)]
			d.settle(func() bool { return random.Float64() < share })
			d.stepsLeft, d.failed, d.refusesLinks = 0, "", false
		default:
			log.Panic("unknown command ", command)
		}
		d.Unlock()
		if command == "cycle" {
			server = mount()
		}
		fmt.Println(answer)
	}
}
