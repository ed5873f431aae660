package main

import (
	"context"
	"syscall"

	"github.com/hanwen/go-fuse/v2/fs"
	"github.com/hanwen/go-fuse/v2/fuse"
)

// inode answers the kernel's requests for one node during one mount.
type inode struct {
	fs.Inode
	disk *disk
	node *node
}

func errno(hasPower bool) syscall.Errno {
	if hasPower {
		return 0
	}
	return syscall.EIO
}

func (n *node) attributes() fuse.Attr {
	size := uint64(len(n.data))
	return fuse.Attr{Ino: n.ino, Mode: n.mode, Nlink: 1, Size: size, Blocks: size / sectorBytes}
}

func (i *inode) child(ctx context.Context, n *node, out *fuse.EntryOut) *fs.Inode {
	out.Attr = n.attributes()
	return i.NewInode(ctx, &inode{disk: i.disk, node: n}, fs.StableAttr{Mode: n.mode, Ino: n.ino})
}

func (i *inode) add(ctx context.Context, name string, n *node, out *fuse.EntryOut) (*fs.Inode, syscall.Errno) {
	return i.child(ctx, n, out), errno(i.disk.apply("create "+name, change{{i.node, name}: n}))
}

func (i *inode) Lookup(ctx context.Context, name string, out *fuse.EntryOut) (*fs.Inode, syscall.Errno) {
	i.disk.Lock()
	defer i.disk.Unlock()
	if n := i.node.entries[name]; n != nil {
		return i.child(ctx, n, out), 0
	}
	return nil, syscall.ENOENT
}

func (i *inode) Readdir(context.Context) (fs.DirStream, syscall.Errno) {
	i.disk.Lock()
	defer i.disk.Unlock()
	var list []fuse.DirEntry
	for name, n := range i.node.entries {
		list = append(list, fuse.DirEntry{Name: name, Mode: n.mode, Ino: n.ino})
	}
	return fs.NewListDirStream(list), 0
}

func (i *inode) Getattr(_ context.Context, _ fs.FileHandle, out *fuse.AttrOut) syscall.Errno {
	i.disk.Lock()
	defer i.disk.Unlock()
	out.Attr = i.node.attributes()
	return 0
}

func (i *inode) Setattr(_ context.Context, _ fs.FileHandle, in *fuse.SetAttrIn, out *fuse.AttrOut) syscall.Errno {
	i.disk.Lock()
	defer i.disk.Unlock()
	if i.disk.failed != "" {
		return syscall.EIO
	}
	if size, ok := in.GetSize(); ok {
		i.node.truncate(int(size))
	}
	if mode, ok := in.GetMode(); ok {
		i.node.mode = i.node.mode&syscall.S_IFMT | mode
	}
	out.Attr = i.node.attributes()
	return 0
}

func (i *inode) Mkdir(ctx context.Context, name string, mode uint32, out *fuse.EntryOut) (*fs.Inode, syscall.Errno) {
	i.disk.Lock()
	defer i.disk.Unlock()
	return i.add(ctx, name, i.disk.newNode(name, syscall.S_IFDIR|mode), out)
}

func (i *inode) Create(ctx context.Context, name string, _, mode uint32, out *fuse.EntryOut) (*fs.Inode, fs.FileHandle, uint32, syscall.Errno) {
	i.disk.Lock()
	defer i.disk.Unlock()
	child, err := i.add(ctx, name, i.disk.newNode(name, syscall.S_IFREG|mode), out)
	return child, nil, 0, err
}

func (i *inode) Link(ctx context.Context, target fs.InodeEmbedder, name string, out *fuse.EntryOut) (*fs.Inode, syscall.Errno) {
	i.disk.Lock()
	defer i.disk.Unlock()
	if i.disk.refusesLinks {
		return nil, syscall.EPERM
	}
	return i.add(ctx, name, target.(*inode).node, out)
}

func (i *inode) Unlink(_ context.Context, name string) syscall.Errno {
	i.disk.Lock()
	defer i.disk.Unlock()
	if len(i.node.entries[name].entries) > 0 {
		return syscall.ENOTEMPTY
	}
	return errno(i.disk.apply("remove "+name, change{{i.node, name}: nil}))
}

func (i *inode) Rmdir(ctx context.Context, name string) syscall.Errno {
	return i.Unlink(ctx, name)
}

func (i *inode) Rename(_ context.Context, name string, parent fs.InodeEmbedder, newName string, flags uint32) syscall.Errno {
	i.disk.Lock()
	defer i.disk.Unlock()
	dir := parent.(*inode).node
	c := change{{i.node, name}: nil, {dir, newName}: i.node.entries[name]}
	if replaced := dir.entries[newName]; flags&fs.RENAME_EXCHANGE != 0 {
		c[place{i.node, name}] = replaced
	} else if replaced != nil && len(replaced.entries) > 0 {
		return syscall.ENOTEMPTY
	}
	return errno(i.disk.apply("rename "+newName, c))
}

func (i *inode) Open(context.Context, uint32) (fs.FileHandle, uint32, syscall.Errno) {
	return nil, 0, 0
}

func (i *inode) Read(_ context.Context, _ fs.FileHandle, into []byte, offset int64) (fuse.ReadResult, syscall.Errno) {
	i.disk.Lock()
	defer i.disk.Unlock()
	count := copy(into, i.node.data[min(int(offset), len(i.node.data)):])
	return fuse.ReadResultData(into[:count]), 0
}

func (i *inode) Write(_ context.Context, _ fs.FileHandle, bytes []byte, offset int64) (uint32, syscall.Errno) {
	i.disk.Lock()
	defer i.disk.Unlock()
	if i.disk.failed != "" {
		return 0, syscall.EIO
	}
	i.node.write(bytes, int(offset))
	return uint32(len(bytes)), 0
}

func (i *inode) Fsync(context.Context, fs.FileHandle, uint32) syscall.Errno {
	i.disk.Lock()
	defer i.disk.Unlock()
	return errno(i.disk.fsync(i.node))
}
