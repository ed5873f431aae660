//! Unpacks compressed snapshots. MetaStore writes them with zstd, Gardener with gzip, zlib or LZW, and RKE, RKE2 and k3s
//! write zip archives.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use flate2::bufread::{MultiGzDecoder, ZlibDecoder};
use zip::ZipArchive;

use super::progress::Progress;
use super::scratch::Scratch;

/// The first page of a bbolt file has its magic number at this offset.
const MAGIC_AT: usize = 16;
const MAGIC: [u8; 4] = 0xED0C_DAED_u32.to_le_bytes();
const TAR_MARKER_AT: u64 = 257;
const HEAD_BYTES: usize = MAGIC_AT + MAGIC.len();

/// Returns `file`, or if it is compressed, an unnamed file in `folder` with its contents. The format is recognized by the
/// first bytes.
pub(super) fn unpack(file: File, folder: &Path) -> Result<File> {
    let mut head = [0; HEAD_BYTES];
    if file.read_exact_at(&mut head, 0).is_err() || is_database(&head) {
        return Ok(file);
    }
    let unpack: fn(File, &mut Scratch) -> Result<()> = match head {
        [0x1f, 0x8b, ..] => |file, out| copy(MultiGzDecoder::new(reader(file)?), out),
        [0x78, 0x01 | 0x5e | 0x9c | 0xda, ..] => {
            |file, out| copy(ZlibDecoder::new(reader(file)?), out)
        }
        [b'P', b'K', 3, 4, ..] => unzip,
        // The codes of nine bits for "clear" and for the zeros with which a database begins. Older Go omits "clear".
        [0, 1, 8, ..] | [0, 4, 14, ..] => decode_lzw,
        [0x28, 0xb5, 0x2f, 0xfd, ..] => decode_zstd,
        [0xfd, b'7', b'z', b'X', b'Z', ..] => {
            bail!("it is compressed with xz; unpack it with `unxz` first")
        }
        [b'B', b'Z', b'h', ..] => {
            bail!("it is compressed with bzip2; unpack it with `bunzip2` first")
        }
        _ => return Ok(file),
    };
    let cannot_unpack = || format!("cannot unpack it into {}", folder.display());
    let mut out = Scratch::new(folder)?;
    unpack(file, &mut out).with_context(cannot_unpack)?;
    let unpacked = out.finish().with_context(cannot_unpack)?;
    let mut marker = [0; 5];
    let is_tar = unpacked.read_exact_at(&mut marker, TAR_MARKER_AT).is_ok() && marker == *b"ustar";
    ensure!(
        !is_tar,
        "it is a tar archive; extract the snapshot with `tar -xf` first"
    );
    Ok(unpacked)
}

/// A database begins with the id of page 0. Its magic number alone proves nothing, because compressed data can have it at
/// the same offset: zstd does that to a short file whose values it cannot compress.
fn is_database(head: &[u8; HEAD_BYTES]) -> bool {
    head.starts_with(&0_u64.to_le_bytes()) && head[MAGIC_AT..] == MAGIC
}

fn copy(mut from: impl Read, out: &mut Scratch) -> Result<()> {
    Ok(io::copy(&mut from, out).map(drop)?)
}

fn reader(file: File) -> io::Result<impl BufRead> {
    Progress::reader("unpacking", file)
}

/// A frame from a pipe declares no size, so only the disk bounds it.
fn decode_zstd(file: File, out: &mut Scratch) -> Result<()> {
    let mut input = reader(file)?;
    while let head @ [_, ..] = input.fill_buf()? {
        let declared = zstd::zstd_safe::get_frame_content_size(head).unwrap_or(None);
        out.check_space(declared.unwrap_or(0))?;
        let mut frame = zstd::Decoder::with_buffer(&mut input)?.single_frame();
        copy((&mut frame).take(declared.unwrap_or(u64::MAX)), out)?;
        ensure!(
            frame.read(&mut [0])? == 0,
            "it has more data than it declares"
        );
    }
    Ok(())
}

/// RKE puts the state of its cluster into the archive too, so the snapshot is recognized by its contents.
fn unzip(file: File, out: &mut Scratch) -> Result<()> {
    let mut archive = ZipArchive::new(BufReader::new(file))?;
    let mut snapshots = Vec::new();
    for index in 0..archive.len() {
        let mut head = [0; HEAD_BYTES];
        if archive.by_index(index)?.read_exact(&mut head).is_ok() && is_database(&head) {
            snapshots.push(index);
        }
    }
    let [index] = snapshots[..] else {
        bail!(
            "the archive has {} snapshots of etcd; extract the right one with `unzip`",
            snapshots.len()
        );
    };
    copy(archive.by_index(index)?, out)
}

/// The variant of Go's `compress/lzw` that Gardener uses: least significant bit first, with literals of eight bits.
fn decode_lzw(file: File, out: &mut Scratch) -> Result<()> {
    let mut decoder = weezl::decode::Decoder::new(weezl::BitOrder::Lsb, 8);
    Ok(decoder.into_stream(out).decode_all(reader(file)?).status?)
}
