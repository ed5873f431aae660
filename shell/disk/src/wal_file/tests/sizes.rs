//! The sizes of segments, and the zeros that are written into them.

use parking_lot::Mutex;

use super::*;
use crate::segment_files::SegmentRequest;
use crate::wal_writer::{BatchLimits, WalWriter};

const GROWING: WalOptions = WalOptions {
    segment_bytes: 16 << 10,
    ..UNSYNCED
};

/// Prepares each spare at once.
struct Prompt<F: Files>(SegmentWorker<F>, Mutex<Option<io::Result<Spare<F>>>>);

impl<F: Files> Background<F> for Prompt<F> {
    fn send(&self, request: SegmentRequest) {
        if let SegmentRequest::Prepare(bytes, filling) = request {
            *self.1.lock() = Some(self.0.prepare(bytes, filling, || false));
        }
    }

    fn take_spare(&self, _: bool) -> Option<io::Result<Spare<F>>> {
        self.1.lock().take()
    }
}

fn with_spares<F: Files>(mut wal: Wal<F>) -> Wal<F> {
    wal.start_background(|it| Ok(Prompt(it, Mutex::default())))
        .unwrap();
    wal
}

fn next_entry(wal: &Wal<impl Files>, bytes: usize) -> Record {
    Record::Entry {
        index: wal.next_index(),
        payload: vec![1; bytes],
    }
}

#[test]
fn an_empty_wal_takes_two_mebibytes() {
    let dir = TempDir::new().unwrap();
    let _wal = with_spares(create(dir.path(), WalOptions::default()));
    let files = fs::read_dir(dir.path()).unwrap();
    let bytes = files.map(|it| it.unwrap().metadata().unwrap().len());
    assert_eq!(bytes.sum::<u64>(), 2 << 20);
}

#[test]
fn segments_follow_the_rate_of_writes_and_take_entries_of_any_size() {
    let (dir, mut now) = (TempDir::new().unwrap(), Duration::ZERO);
    let wal = with_spares(create(dir.path(), GROWING));
    let mut writer = WalWriter::new(wal, BatchLimits::default());
    let mut spares_in_kib = |entries, bytes, pause_millis| {
        let mut sizes = Vec::from_iter((0..entries).map(|_| {
            now += Duration::from_millis(pause_millis);
            let (ticket, entry) = (writer.last_ticket() + 1, next_entry(writer.wal(), bytes));
            writer.write(now, ticket, vec![entry], true).unwrap();
            writer.commit().unwrap();
            dir.path().join(SPARE_NAME).metadata().unwrap().len() >> 10
        }));
        sizes.dedup();
        sizes
    };
    assert_eq!(spares_in_kib(200, 200, 1), [2, 4, 8, 16]);
    assert_eq!(spares_in_kib(300, 200, 60_000).last(), Some(&2));
    assert_eq!(spares_in_kib(5, 50_000, 1).last(), Some(&16));
    drop(writer);
    let (_, contents) = reopen(dir.path(), None).unwrap();
    assert_eq!(indexes(&contents), Vec::from_iter(0..505));
}

#[test]
fn a_sparse_segment_gets_zeros_only_when_the_burst_has_ended() {
    let (dir, files) = (TempDir::new().unwrap(), Arc::new(FaultyFiles::default()));
    let options = WalOptions {
        segment_bytes_min: u64::MAX,
        ..GROWING
    };
    let wal = Wal::create(Arc::clone(&files), dir.path(), IDENTITY, options);
    let mut wal = with_spares(wal.unwrap());
    let writes = [10_000, 10_000, 10_000, 10, 2500, 10, 10, 10, 10].map(|bytes| {
        let (before, entry) = (files.ops(), next_entry(&wal, bytes));
        write(&mut wal, [entry]);
        files.ops() - before
    });
    assert_eq!(writes[3..], [1, 1, 1, 1, 2, 1]);
}
