//! bbolt's file format: B+trees in pages. Numbers are little-endian, sizes in bytes.
//!
//! ```text
//! page    = id 8 | kind 2 | elements 2 | further pages 4 | element* | their keys and values
//! leaf    = is bucket 4 | offset 4 | key length 4 | value length 4     the offset counts from the element
//! branch  = offset 4 | key length 4 | child page 8                     the key is the first of the child
//! bucket  = root page 8 | sequence 8 | a page, if the root is 0        a value in the root tree
//! meta    = magic 4 | version 4 | page size 4 | flags 4 | bucket 16 | freelist 8 | pages 8 | transaction 8 | FNV-1a 8
//! ```
//!
//! Pages 0 and 1 hold a meta record instead of elements. The valid one with the higher transaction id is used.

mod reader;
mod writer;

pub use reader::ReadAt;
pub(super) use reader::Reader;
pub(super) use writer::{Layout, Writer};

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;

const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const META: u16 = 4;
const IS_BUCKET: u32 = 1;

const HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;
const BUCKET_BYTES: usize = 16;

fn fnv_1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)
    })
}
