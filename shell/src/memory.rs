//! Detects how much memory this process may use, and derives a budget from it.
//!
//! The lowest limit applies: that of the machine, of the process, or of its cgroup (v1 or v2) and any parent cgroup.
//! `memory.high` also counts as a limit, because the kernel throttles a process above it until it barely runs.

mod budget;
pub(crate) mod pressure;

use std::fmt;
use std::path::{Component, Path, PathBuf};

pub(crate) use budget::MemoryBudget;
pub use budget::index_bytes_max;

/// A limit on the memory of this process.
#[derive(Debug, Clone, PartialEq, Eq)]
struct MemoryLimit {
    bytes: u64,
    source: LimitSource,
}

/// What sets a limit.
#[derive(Debug, Clone, PartialEq, Eq)]
enum LimitSource {
    /// The memory of the machine.
    Machine,
    /// A control group, with the file of the limit.
    ControlGroup(PathBuf),
    /// `RLIMIT_AS`.
    AddressSpace,
    /// `RLIMIT_DATA`.
    Data,
}

impl fmt::Display for LimitSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Machine => f.write_str("the memory of this machine"),
            Self::ControlGroup(file) => write!(f, "{}", file.display()),
            Self::AddressSpace => f.write_str("ulimit -v"),
            Self::Data => f.write_str("ulimit -d"),
        }
    }
}

impl MemoryLimit {
    /// Whether it counts what is mapped, such as whole stacks and the arenas that mimalloc reserves 128 MiB at a time.
    fn counts_mappings(&self) -> bool {
        matches!(self.source, LimitSource::AddressSpace | LimitSource::Data)
    }

    /// The bytes of it that can be filled.
    fn usable(&self) -> u64 {
        match self.source {
            LimitSource::AddressSpace => self.bytes.saturating_sub(ADDRESS_SPACE_OVERHEAD_BYTES),
            _ => self.bytes,
        }
    }
}

/// Address space without memory behind it: the program, and 64 MiB that the system's allocator reserves for each of
/// about ten threads.
const ADDRESS_SPACE_OVERHEAD_BYTES: u64 = 768 << 20;

/// The lowest limit; `None` if none can be found.
fn find_limit() -> Option<MemoryLimit> {
    let read = |path: &Path| std::fs::read_to_string(path).ok();
    let limits = process_limits().into_iter().chain(system_limits(&read));
    let machine = cfg!(target_os = "macos").then(sysctl_limit).flatten();
    limits.chain(machine).min_by_key(MemoryLimit::usable)
}

fn process_limits() -> Vec<MemoryLimit> {
    use rustix::process::{Resource, getrlimit};

    let limit = |resource, source| {
        let bytes = getrlimit(resource).current?;
        Some(MemoryLimit { bytes, source })
    };
    let limits = [
        limit(Resource::As, LimitSource::AddressSpace),
        limit(Resource::Data, LimitSource::Data),
    ];
    limits.into_iter().flatten().collect()
}

/// The memory of a Mac, which has no `/proc`.
fn sysctl_limit() -> Option<MemoryLimit> {
    let mut sysctl = std::process::Command::new("/usr/sbin/sysctl");
    let output = sysctl.args(["-n", "hw.memsize"]).output().ok()?;
    Some(MemoryLimit {
        bytes: str::from_utf8(&output.stdout).ok()?.trim().parse().ok()?,
        source: LimitSource::Machine,
    })
}

/// The limits in the files of a Linux system.
fn system_limits(read: &dyn Fn(&Path) -> Option<String>) -> Vec<MemoryLimit> {
    let proc = |name: &str| read(&Path::new("/proc").join(name)).unwrap_or_default();
    let machine = machine_bytes(&proc("meminfo")).map(|bytes| MemoryLimit {
        bytes,
        source: LimitSource::Machine,
    });
    let files = cgroup_files(&proc("self/cgroup"), &proc("self/mountinfo"));
    let groups = files.into_iter().filter_map(|file| {
        let bytes = cgroup_bytes(&read(&file)?)?;
        Some(MemoryLimit {
            bytes,
            source: LimitSource::ControlGroup(file),
        })
    });
    machine.into_iter().chain(groups).collect()
}

/// The memory of the machine, from `/proc/meminfo`.
fn machine_bytes(meminfo: &str) -> Option<u64> {
    let total = meminfo
        .lines()
        .find_map(|it| it.strip_prefix("MemTotal:"))?;
    let kibibytes: u64 = total.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kibibytes.checked_mul(1024)
}

/// The limit in a file of a control group. The file has a number, or a word for no limit. In cgroup v1 it may be a
/// list, in which the kernel also counts the groups around a container, which cannot be seen from inside.
fn cgroup_bytes(text: &str) -> Option<u64> {
    let listed = text.lines().find_map(|it| it.strip_prefix(HIERARCHICAL));
    let bytes: u64 = listed.unwrap_or(text).trim().parse().ok()?;
    (bytes < UNLIMITED).then_some(bytes)
}

/// The files that may have a limit on this process, from `/proc/self/cgroup` and `/proc/self/mountinfo`: those of its
/// own group first, then those of the groups around it.
fn cgroup_files(cgroup: &str, mountinfo: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for mount in mountinfo.lines().filter_map(CgroupMount::parse) {
        let names: &[&str] = match mount.version {
            1 => &["memory.stat", "memory.limit_in_bytes"],
            _ => &["memory.max", "memory.high"],
        };
        let Some(group) = cgroup_path(cgroup, mount.version) else {
            continue;
        };
        // A group outside of the mount cannot be seen. Then the root of the mount is the nearest group.
        let below = group.strip_prefix(&mount.root).unwrap_or(Path::new(""));
        let visible = match below
            .components()
            .all(|it| matches!(it, Component::Normal(_)))
        {
            true => below,
            false => Path::new(""),
        };
        for folder in visible.ancestors() {
            files.extend(names.iter().map(|name| mount.point.join(folder).join(name)));
        }
    }
    files
}

/// The control group that limits the memory of this process, in a hierarchy of this cgroup version.
fn cgroup_path(cgroup: &str, version: u8) -> Option<PathBuf> {
    cgroup.lines().find_map(|line| {
        let mut fields = line.splitn(3, ':').skip(1);
        let controllers = fields.next()?;
        let limits_memory = match version {
            1 => controllers.split(',').any(|it| it == "memory"),
            _ => controllers.is_empty(),
        };
        let path = fields.next()?;
        limits_memory.then(|| PathBuf::from(path))
    })
}

/// A mounted hierarchy of control groups.
struct CgroupMount {
    version: u8,
    /// The group that is mounted at `point`.
    root: PathBuf,
    point: PathBuf,
}

impl CgroupMount {
    /// Parses a line of `/proc/self/mountinfo`; `None` if the mount has no limits on memory.
    fn parse(line: &str) -> Option<Self> {
        let (before, after) = line.split_once(" - ")?;
        let mut kind = after.split(' ');
        let version = match kind.next()? {
            "cgroup2" => 2,
            "cgroup" if kind.nth(1)?.split(',').any(|it| it == "memory") => 1,
            _ => return None,
        };
        let mut paths = before
            .split(' ')
            .skip(3)
            .map(|it| PathBuf::from(unescape(it)));
        Some(Self {
            version,
            root: paths.next()?,
            point: paths.next()?,
        })
    }
}

/// A path without the escapes of the kernel, which writes a backslash and three octal digits for a character that would
/// end a field.
fn unescape(field: &str) -> String {
    let mut parts = field.split('\\');
    let mut path = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let code = part.get(..3).and_then(|it| u8::from_str_radix(it, 8).ok());
        match code {
            Some(code) => {
                path.push(char::from(code));
                path.push_str(&part[3..]);
            }
            None => {
                path.push('\\');
                path.push_str(part);
            }
        }
    }
    path
}

/// The entry of `memory.stat` with the lowest limit of a group and those around it.
const HIERARCHICAL: &str = "hierarchical_memory_limit ";

/// cgroup v1 writes no limit as a number: the largest multiple of the page size.
const UNLIMITED: u64 = 1 << 60;

#[cfg(test)]
mod tests;
