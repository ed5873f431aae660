package main

import (
	"maps"
	"regexp"
	"slices"
	"strings"
	"sync"
)

const sectorBytes = 512

// disk promises little more than POSIX does. An fsync of a file keeps its bytes and its length, but not its name. An fsync
// of a directory keeps its entries. Of the rest, any sectors and any changes of names may survive. A rename is atomic, and
// the changes of one name survive in their order. The exception is a rename whose old directory is synced before its new
// one: only the removal is durable then, so the file can be lost.
type disk struct {
	sync.Mutex
	root    *node
	lastIno uint64
	// The changes of names that are not durable, oldest first.
	pending   []change
	stepsLeft int
	// If this is set, the count begins with the first step that matches it.
	firstStep *regexp.Regexp
	// The step at which the power has failed, if it has.
	failed       string
	refusesLinks bool
}

// node is a file or a directory, as a process sees it and as it is on the medium.
type node struct {
	ino                     uint64
	name                    string
	mode                    uint32
	data, durableData       []byte
	dirtySectors            map[int]bool
	entries, durableEntries map[string]*node
}

type place struct {
	dir  *node
	name string
}

// change puts nodes into places, all or none. A nil node empties its place.
type change map[place]*node

func (d *disk) newNode(name string, mode uint32) *node {
	d.lastIno++
	return &node{ino: d.lastIno, name: name, mode: mode, dirtySectors: map[int]bool{}, entries: map[string]*node{}, durableEntries: map[string]*node{}}
}

// step counts a change of names or an fsync, and returns whether there is power for it.
func (d *disk) step(what string) bool {
	if d.firstStep != nil && !d.firstStep.MatchString(what) {
		return d.failed == ""
	}
	d.firstStep = nil
	if d.stepsLeft--; d.stepsLeft == 0 {
		d.failed = "during " + what
	}
	return d.failed == ""
}

func set(entries map[string]*node, name string, to *node) {
	if entries[name] = to; to == nil {
		delete(entries, name)
	}
}

func (d *disk) apply(what string, c change) bool {
	if !d.step(what) {
		return false
	}
	for at, to := range c {
		if set(at.dir.entries, at.name, to); to != nil {
			to.name = at.name
		}
	}
	d.pending = append(d.pending, c)
	return true
}

func (d *disk) fsync(n *node) bool {
	// The fsyncs of the WAL are no steps, because they would outnumber all others.
	if d.failed != "" || !strings.HasSuffix(n.name, ".wal") && !d.step("fsync "+n.name) {
		return false
	}
	n.flush(func() bool { return true })
	d.splitRenamesFrom(n)
	d.commit(func(at place) bool { return at.dir == n })
	return true
}

// splitRenamesFrom turns each pending rename into another directory into a removal and a creation.
func (d *disk) splitRenamesFrom(dir *node) {
	var split []change
	for _, c := range d.pending {
		removal, rest := change{}, change{}
		for at, to := range c {
			if at.dir != dir {
				rest[at] = to
			} else if to == nil {
				removal[at] = nil
			}
		}
		if len(removal) > 0 && len(rest) > 0 {
			split = append(split, removal, rest)
		} else {
			split = append(split, c)
		}
	}
	d.pending = split
}

// commit makes the changes of the chosen places durable, with the earlier ones that they build on.
func (d *disk) commit(isChosen func(place) bool) {
	written := map[place]bool{}
	for index, c := range slices.Backward(d.pending) {
		if !slices.ContainsFunc(slices.Collect(maps.Keys(c)), func(at place) bool { return written[at] || isChosen(at) }) {
			continue
		}
		for at, to := range c {
			if !written[at] {
				set(at.dir.durableEntries, at.name, to)
			}
			written[at] = true
		}
		d.pending[index] = nil
	}
	d.pending = slices.DeleteFunc(d.pending, func(c change) bool { return c == nil })
}

// settle asks of everything that is not durable whether it survives, and drops the rest.
func (d *disk) settle(survives func() bool) {
	d.commit(func(place) bool { return survives() })
	d.pending = nil
	d.root.settle(survives)
}

func (n *node) settle(survives func() bool) {
	n.flush(survives)
	n.data, n.entries = append(n.data[:0], n.durableData...), maps.Clone(n.durableEntries)
	for name, child := range n.entries {
		child.name = name
		child.settle(survives)
	}
}

func resized(data []byte, length int) []byte {
	return append(data, make([]byte, max(0, length-len(data)))...)[:length]
}

func (n *node) flush(survives func() bool) {
	if survives() {
		n.durableData = resized(n.durableData, len(n.data))
	}
	end := min(len(n.data), len(n.durableData))
	for sector := range n.dirtySectors {
		if from := sector * sectorBytes; from < end && survives() {
			copy(n.durableData[from:], n.data[from:min(from+sectorBytes, end)])
		}
	}
	n.dirtySectors = map[int]bool{}
}

func (n *node) markDirty(from, to int) {
	for sector := from / sectorBytes; sector*sectorBytes < to; sector++ {
		n.dirtySectors[sector] = true
	}
}

func (n *node) truncate(length int) {
	n.markDirty(length, len(n.data))
	n.data = resized(n.data, length)
}

func (n *node) write(bytes []byte, offset int) {
	end := offset + len(bytes)
	n.data = resized(n.data, max(end, len(n.data)))
	copy(n.data[offset:], bytes)
	n.markDirty(offset, end)
}
