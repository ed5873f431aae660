//! Reads a bbolt database that may be damaged or malicious.
//!
//! The reader rejects files in which pages or elements overlap, so the work is linear in the size of the file. It needs
//! one bit of memory per page, plus the pages on one path through a tree.

use std::collections::BTreeMap;
use std::io;

use super::{
    BRANCH, BUCKET_BYTES, ELEMENT_BYTES, HEADER_BYTES, IS_BUCKET, LEAF, MAGIC, VERSION, fnv_1a,
};
use crate::etcd_snapshot::invalid;

/// A tree of two children a branch with this depth has more pages than any disk.
const DEPTH_MAX: usize = 48;
/// etcd has ten.
const BUCKETS_MAX: usize = 1000;
const META_BYTES: usize = 64;
const PAGE_SIZES: [u64; 8] = [
    512,
    1 << 10,
    2 << 10,
    4 << 10,
    8 << 10,
    16 << 10,
    32 << 10,
    64 << 10,
];

/// Bytes that can be read at any offset.
pub trait ReadAt {
    /// The number of bytes.
    fn size(&self) -> u64;
    /// Fills `buffer` with the bytes at `offset`. Callers never read beyond [`ReadAt::size`].
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
}

impl ReadAt for Vec<u8> {
    fn size(&self) -> u64 {
        self.len() as u64
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        buffer.copy_from_slice(&self[in_memory(offset)..][..buffer.len()]);
        Ok(())
    }
}

/// A reader for the buckets of a database. Each bucket can be read only once.
pub(crate) struct Reader<'a> {
    source: &'a dyn ReadAt,
    meta: Meta,
    /// A bit for each page.
    reached: Vec<u64>,
    /// The unread buckets by name.
    buckets: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The last key of the tree that is being read.
    last_key: Vec<u8>,
}

#[derive(Clone, Copy)]
struct Meta {
    page_bytes: u64,
    root: u64,
    pages: u64,
    transaction: u64,
}

/// Gets the flags, the key and the value of an element.
type Visit<'v> = &'v mut dyn FnMut(u32, &[u8], &[u8]) -> io::Result<()>;

impl<'a> Reader<'a> {
    pub(crate) fn open(source: &'a dyn ReadAt) -> io::Result<Self> {
        let meta = newest_meta(source)?;
        let (
            Meta {
                pages, page_bytes, ..
            },
            size,
        ) = (meta, source.size());
        if pages > size / page_bytes {
            return Err(invalid(format!(
                "it is truncated: it should have {pages} pages of {page_bytes} bytes, but ends at byte {size}"
            )));
        }
        let reached = vec![0; in_memory(pages.div_ceil(64))];
        let mut reader = Self {
            source,
            meta,
            reached,
            buckets: BTreeMap::new(),
            last_key: Vec::new(),
        };
        let mut buckets = BTreeMap::new();
        reader.visit_tree(meta.root, 0, &mut |flags, name, value| {
            if flags != IS_BUCKET || value.len() < BUCKET_BYTES || buckets.len() == BUCKETS_MAX {
                return Err(invalid("not one of etcd's buckets"));
            }
            buckets.insert(name.to_vec(), value.to_vec());
            Ok(())
        })?;
        Ok(Self { buckets, ..reader })
    }

    /// The size of the database in bytes. Its file may be longer.
    pub(crate) fn bytes(&self) -> u64 {
        self.meta.pages * self.meta.page_bytes
    }

    /// The names of the unread buckets, ascending.
    pub(crate) fn buckets(&self) -> Vec<Vec<u8>> {
        self.buckets.keys().cloned().collect()
    }

    /// Visits the keys and values of a bucket in ascending order. A missing bucket is empty.
    pub(crate) fn read(
        &mut self,
        name: impl AsRef<[u8]>,
        mut visit: impl FnMut(&[u8], &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let Some(bucket) = self.buckets.remove(name.as_ref()) else {
            return Ok(());
        };
        self.last_key.clear();
        let visit: Visit<'_> = &mut |flags, key, value| match flags {
            0 => visit(key, value),
            _ => Err(invalid("a bucket inside a bucket")),
        };
        let visited = match u64_at(&bucket, 0) {
            0 => self.visit_page(&bucket[BUCKET_BYTES..], 0, visit),
            root => self.visit_tree(root, 0, visit),
        };
        visited.map_err(|error| {
            locate(
                error,
                &format!("bucket {:.40}", name.as_ref().escape_ascii().to_string()),
            )
        })
    }

    fn visit_tree(&mut self, id: u64, depth: usize, visit: Visit<'_>) -> io::Result<()> {
        let visited = self
            .load(id)
            .and_then(|page| self.visit_page(&page, depth, visit));
        visited.map_err(|error| locate(error, &format!("page {id}")))
    }

    fn load(&mut self, id: u64) -> io::Result<Vec<u8>> {
        let Meta {
            page_bytes, pages, ..
        } = self.meta;
        if !(2..pages).contains(&id) {
            return Err(invalid(format!(
                "there is no such page; the database has {pages}"
            )));
        }
        let mut page = vec![0; in_memory(page_bytes)];
        self.source.read_at(&mut page, id * page_bytes)?;
        if u64_at(&page, 0) != id {
            return Err(invalid("its header is that of another page"));
        }
        let end = id + 1 + u64::from(u32_at(&page, 12));
        if end > pages {
            return Err(invalid("it reaches beyond the file"));
        }
        for part in id..end {
            let (word, bit) = (&mut self.reached[in_memory(part / 64)], 1 << (part % 64));
            if std::mem::replace(word, *word | bit) & bit != 0 {
                return Err(invalid("it is reached twice"));
            }
        }
        let rest = in_memory((end - id - 1) * page_bytes);
        page.try_reserve_exact(rest)
            .map_err(|_| invalid("it is too large to fit in memory"))?;
        page.resize(page.len() + rest, 0);
        self.source
            .read_at(&mut page[in_memory(page_bytes)..], (id + 1) * page_bytes)?;
        Ok(page)
    }

    fn visit_page(&mut self, page: &[u8], depth: usize, visit: Visit<'_>) -> io::Result<()> {
        if page.len() < HEADER_BYTES || depth > DEPTH_MAX {
            return Err(invalid("it has no header, or the tree is too deep"));
        }
        let [kind, count] = [8, 10].map(|at| u16::from_le_bytes([page[at], page[at + 1]]));
        if ![LEAF, BRANCH].contains(&kind) || (count == 0 && (kind == BRANCH || depth > 0)) {
            return Err(invalid(format!(
                "a page of kind {kind} with {count} elements is not valid in a tree"
            )));
        }
        let mut used = HEADER_BYTES + usize::from(count) * ELEMENT_BYTES;
        if used > page.len() {
            return Err(invalid(format!("{count} elements do not fit into it")));
        }
        for (index, at) in (HEADER_BYTES..used).step_by(ELEMENT_BYTES).enumerate() {
            let number = |field: usize| u32_at(page, at + 4 * field) as usize;
            let (start, key, value) = match kind {
                LEAF => (at + number(1), number(2), number(3)),
                _ => (at + number(0), number(1), 0),
            };
            // bbolt leaves no room between the data of elements.
            let Some(data) = page
                .get(start..start + key + value)
                .filter(|_| start == used)
            else {
                return Err(invalid(format!(
                    "element {index} is out of place, or reaches beyond the page"
                )));
            };
            used += data.len();
            let (key, value) = data.split_at(key);
            if key <= &self.last_key[..] {
                return Err(invalid(format!(
                    "the key of element {index} is out of order"
                )));
            }
            if kind == BRANCH {
                self.visit_tree(u64_at(page, at + 8), depth + 1, visit)?;
            } else {
                key.clone_into(&mut self.last_key);
                visit(u32_at(page, at), key, value)
                    .map_err(|error| locate(error, &format!("element {index}")))?;
            }
        }
        Ok(())
    }
}

fn newest_meta(source: &dyn ReadAt) -> io::Result<Meta> {
    let first = read_meta(source, 0)?;
    // Without the first, the place of the second is unknown.
    for size in PAGE_SIZES
        .into_iter()
        .filter(|size| first.is_none_or(|it| it.page_bytes == *size))
    {
        if let Some(second) = read_meta(source, size)?
            && second.page_bytes == size
            && first.is_none_or(|it| it.transaction < second.transaction)
        {
            return Ok(second);
        }
    }
    first.ok_or_else(|| {
        invalid("it is not a snapshot of etcd: neither page 0 nor page 1 is a meta page of bbolt")
    })
}

fn read_meta(source: &dyn ReadAt, offset: u64) -> io::Result<Option<Meta>> {
    let mut bytes = [0; META_BYTES];
    if offset + (HEADER_BYTES + META_BYTES) as u64 <= source.size() {
        source.read_at(&mut bytes, offset + HEADER_BYTES as u64)?;
    }
    let meta = Meta {
        page_bytes: u32_at(&bytes, 8).into(),
        root: u64_at(&bytes, 16),
        pages: u64_at(&bytes, 40),
        transaction: u64_at(&bytes, 48),
    };
    let is_valid = (u32_at(&bytes, 0), u32_at(&bytes, 4), u64_at(&bytes, 56))
        == (MAGIC, VERSION, fnv_1a(&bytes[..56]));
    Ok((is_valid && PAGE_SIZES.contains(&meta.page_bytes)).then_some(meta))
}

/// Says where the damage is. Other errors have no place in the file.
fn locate(error: io::Error, place: &str) -> io::Error {
    match error.kind() {
        io::ErrorKind::InvalidData => invalid(format!("{place}: {error}")),
        _ => error,
    }
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(*bytes[at..].first_chunk().expect("the length was checked"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(*bytes[at..].first_chunk().expect("the length was checked"))
}

fn in_memory(number: u64) -> usize {
    usize::try_from(number).expect("addresses have 64 bits")
}
