//! Writes a bbolt database sequentially, keeping one open page for each level of a tree.
//!
//! Children are written before their parents, so the root comes last, but the first page must point to it. The caller
//! therefore makes the same calls twice: once to compute the layout, and once to write.

use std::io::{self, Write};

use super::{
    BRANCH, BUCKET_BYTES, ELEMENT_BYTES, HEADER_BYTES, IS_BUCKET, LEAF, MAGIC, META, VERSION,
    fnv_1a,
};

const PAGE_BYTES: usize = 4096;
/// bbolt then finds the free pages by itself. etcd writes the same.
const NO_FREELIST: u64 = u64::MAX;

/// The root page and the page count, which the meta pages record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Layout {
    root: u64,
    pages: u64,
}

impl Layout {
    pub(crate) fn bytes(self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }
}

/// A database writer. Buckets, and the keys within each bucket, must be added in ascending order.
pub(crate) struct Writer<'a> {
    /// `None` while measuring.
    output: Option<&'a mut dyn Write>,
    next_page: u64,
    leaf: Leaf,
    /// The children of the open branch of each level, the lowest first.
    branches: Vec<Branch>,
    /// Names and root pages.
    buckets: Vec<Child>,
}

#[derive(Default)]
struct Leaf {
    /// Flags, key length and value length.
    elements: Vec<(u32, usize, usize)>,
    /// While measuring, only the keys.
    data: Vec<u8>,
    bytes: usize,
}

#[derive(Default)]
struct Branch {
    children: Vec<Child>,
    bytes: usize,
}

/// The first key in a page, and its id.
type Child = (Vec<u8>, u64);

impl<'a> Writer<'a> {
    pub(crate) fn measuring() -> Self {
        Self {
            output: None,
            next_page: 2,
            leaf: Leaf::default(),
            branches: Vec::new(),
            buckets: Vec::new(),
        }
    }

    pub(crate) fn writing(layout: Layout, output: &'a mut dyn Write) -> io::Result<Self> {
        let mut writer = Self {
            output: Some(output),
            next_page: 0,
            ..Self::measuring()
        };
        for transaction in [1, 0] {
            let mut meta = [MAGIC, VERSION, short(PAGE_BYTES), 0]
                .map(u32::to_le_bytes)
                .concat();
            meta.extend(
                [layout.root, 0, NO_FREELIST, layout.pages, transaction]
                    .map(u64::to_le_bytes)
                    .concat(),
            );
            meta.extend(fnv_1a(&meta).to_le_bytes());
            writer.page(META, meta.len(), &[], &meta)?;
        }
        Ok(writer)
    }

    pub(crate) fn put(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.put_with(key, value.len(), |data| data.extend_from_slice(value))
    }

    /// Adds a key whose value of `length` bytes is written by `append`. `append` is not called in the measuring pass.
    pub(crate) fn put_with(
        &mut self,
        key: &[u8],
        length: usize,
        append: impl FnOnce(&mut Vec<u8>),
    ) -> io::Result<()> {
        self.add_element(0, key, length, append)
    }

    /// Finishes a bucket that holds all keys added since the previous bucket.
    pub(crate) fn end_bucket(&mut self, name: &str) -> io::Result<()> {
        let root = self.end_tree()?;
        self.buckets.push((name.into(), root));
        Ok(())
    }

    pub(crate) fn finish(mut self) -> io::Result<Layout> {
        for (name, root) in std::mem::take(&mut self.buckets) {
            let bucket = [root, 0].map(u64::to_le_bytes).concat();
            self.add_element(IS_BUCKET, &name, BUCKET_BYTES, |data| data.extend(bucket))?;
        }
        Ok(Layout {
            root: self.end_tree()?,
            pages: self.next_page,
        })
    }

    fn add_element(
        &mut self,
        flags: u32,
        key: &[u8],
        length: usize,
        append: impl FnOnce(&mut Vec<u8>),
    ) -> io::Result<()> {
        let bytes = ELEMENT_BYTES + key.len() + length;
        if self.leaf.bytes > 0 && HEADER_BYTES + self.leaf.bytes + bytes > PAGE_BYTES {
            self.end_leaf()?;
        }
        self.leaf.elements.push((flags, key.len(), length));
        self.leaf.bytes += bytes;
        self.leaf.data.extend_from_slice(key);
        if self.output.is_some() {
            append(&mut self.leaf.data);
        }
        Ok(())
    }

    fn end_leaf(&mut self) -> io::Result<()> {
        let mut leaf = std::mem::take(&mut self.leaf);
        let first = leaf.data[..leaf.elements.first().map_or(0, |it| it.1)].to_vec();
        let mut offset = leaf.elements.len() * ELEMENT_BYTES;
        let mut elements = Vec::with_capacity(offset);
        for (flags, key, value) in leaf.elements.drain(..) {
            let numbers = [
                flags,
                short(offset - elements.len()),
                short(key),
                short(value),
            ];
            elements.extend_from_slice(numbers.map(u32::to_le_bytes).as_flattened());
            offset += key + value;
        }
        let page = self.page(LEAF, leaf.bytes, &elements, &leaf.data)?;
        leaf.data.clear();
        self.leaf = Leaf { bytes: 0, ..leaf };
        self.add_child(0, (first, page))
    }

    fn add_child(&mut self, level: usize, child: Child) -> io::Result<()> {
        if level == self.branches.len() {
            self.branches.push(Branch::default());
        }
        let branch = &mut self.branches[level];
        branch.bytes += ELEMENT_BYTES + child.0.len();
        branch.children.push(child);
        // bbolt needs two children in every branch. So two go to the next one, which may be the last.
        if HEADER_BYTES + branch.bytes > PAGE_BYTES && branch.children.len() >= 4 {
            let kept = branch.children.split_off(branch.children.len() - 2);
            self.end_branch(level)?;
            kept.into_iter()
                .try_for_each(|it| self.add_child(level, it))?;
        }
        Ok(())
    }

    fn end_branch(&mut self, level: usize) -> io::Result<()> {
        let mut children = std::mem::take(&mut self.branches[level]).children;
        let (mut elements, mut keys) = (Vec::new(), Vec::new());
        for (key, page) in &children {
            let offset = children.len() * ELEMENT_BYTES - elements.len() + keys.len();
            elements.extend(short(offset).to_le_bytes());
            elements.extend(short(key.len()).to_le_bytes());
            elements.extend(page.to_le_bytes());
            keys.extend_from_slice(key);
        }
        let page = self.page(BRANCH, elements.len() + keys.len(), &elements, &keys)?;
        self.add_child(level + 1, (children.swap_remove(0).0, page))
    }

    /// Returns the root page.
    fn end_tree(&mut self) -> io::Result<u64> {
        self.end_leaf()?;
        let mut level = 0;
        while self.branches[level].children.len() > 1 {
            self.end_branch(level)?;
            level += 1;
        }
        Ok(std::mem::take(&mut self.branches)[level].children[0].1)
    }

    /// Writes a page with so many `bytes` after its header. Returns its id.
    fn page(&mut self, kind: u16, bytes: usize, elements: &[u8], data: &[u8]) -> io::Result<u64> {
        let (id, pages) = (self.next_page, (HEADER_BYTES + bytes).div_ceil(PAGE_BYTES));
        self.next_page += pages as u64;
        if let Some(output) = &mut self.output {
            assert_eq!(
                elements.len() + data.len(),
                bytes,
                "values have the announced lengths"
            );
            let count =
                u16::try_from(elements.len() / ELEMENT_BYTES).expect("a page has few elements");
            let padding = &[0; PAGE_BYTES][..pages * PAGE_BYTES - HEADER_BYTES - bytes];
            let further = short(pages - 1).to_le_bytes();
            for part in [
                &id.to_le_bytes()[..],
                &kind.to_le_bytes(),
                &count.to_le_bytes(),
                &further,
                elements,
                data,
                padding,
            ] {
                output.write_all(part)?;
            }
        }
        Ok(id)
    }
}

fn short(number: usize) -> u32 {
    u32::try_from(number).expect("a record is shorter than 4 GiB")
}
