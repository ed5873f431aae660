//! What can be wrong with the machine of one member.

/// One of a member's disks. Without `--wal-dir`, only missing files are reported for the WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Disk {
    /// The disk of the checkpoints and of the member's identity.
    Data,
    /// The disk of the WAL.
    Wal,
}

/// Why a member cannot keep up with its cluster for long.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trouble {
    /// Files that a start needs were deleted, moved or emptied.
    Missing(Disk),
    /// The disk has only its reserve left.
    Full(Disk),
    /// The store has outgrown the memory limit.
    MemoryFull,
    /// The leader's snapshot does not fit beside the member's old files.
    NoRoomForSnapshot,
    /// Writes to the disk fail.
    Fails(Disk),
    /// Reads or writes of the disk do not return.
    Hangs(Disk),
}
