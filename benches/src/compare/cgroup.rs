//! Limits the memory of a server as a container does. `ulimit` would not be fair to etcd, which maps its file.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::{fs, io};

/// A control group below that of this process. It is removed when this is dropped.
pub(super) struct Cgroup(PathBuf);

impl Cgroup {
    pub(super) fn with_memory_limit(bytes: u64) -> io::Result<Self> {
        let own = fs::read_to_string("/proc/self/cgroup")?;
        let find = |infix| own.lines().find_map(|it| Some(it.split_once(infix)?.1));
        let (root, parent, limit) = match find(":memory:/") {
            Some(path) => ("/sys/fs/cgroup/memory", path, "memory.limit_in_bytes"),
            None => (
                "/sys/fs/cgroup",
                find("0::/").unwrap_or_default(),
                "memory.max",
            ),
        };
        let mut parent = Path::new(root).join(parent);
        // In cgroup v2, a group that has processes cannot limit the groups below it. The new one is its sibling there.
        if limit == "memory.max" && parent != Path::new(root) {
            parent.pop();
        }
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let group = Self(parent.join(format!("metastore-bench-{}-{number}", std::process::id())));
        let created = fs::create_dir(&group.0)
            .and_then(|()| fs::write(group.0.join(limit), bytes.to_string()));
        created.map_err(|error| {
            io::Error::other(format!(
                "cannot create {}: {error}; run as root",
                group.0.display()
            ))
        })?;
        Ok(group)
    }

    /// A command that joins this group and then becomes `command`.
    pub(super) fn wrap(&self, command: &Command) -> Command {
        let mut shell = metastore_launcher::clean_command(Path::new("sh"));
        shell
            .args(["-c", r#"echo $$ > "$0" && exec "$@""#])
            .arg(self.0.join("cgroup.procs"));
        shell.arg(command.get_program()).args(command.get_args());
        shell
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}
