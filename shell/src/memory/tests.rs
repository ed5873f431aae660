use std::collections::BTreeMap;

use super::*;

/// The lowest limit of a system with these files, and what sets it.
fn lowest(files: &[(&str, &str)]) -> Option<(u64, String)> {
    let files: BTreeMap<&Path, &str> = files
        .iter()
        .map(|(path, text)| (Path::new(*path), *text))
        .collect();
    let limits = system_limits(&|path| files.get(path).map(|it| (*it).to_owned()));
    let lowest = limits.into_iter().min_by_key(|limit| limit.bytes)?;
    Some((lowest.bytes, lowest.source.to_string()))
}

const MEMINFO: (&str, &str) = (
    "/proc/meminfo",
    "MemTotal:       24683612 kB\nMemFree:        22670000 kB\n",
);
const MACHINE_BYTES: u64 = 24_683_612 * 1024;

const UNIFIED: &str =
    "25 18 0:22 / /sys/fs/cgroup rw,nosuid shared:9 master:2 - cgroup2 cgroup2 rw,nsdelegate\n";

#[test]
fn without_control_groups_the_memory_of_the_machine_is_the_limit() {
    assert_eq!(lowest(&[]), None);
    let found = lowest(&[MEMINFO]).expect("a limit");
    assert_eq!(found.0, MACHINE_BYTES);
    assert!(machine_bytes("MemTotal: many kB").is_none());
}

#[test]
fn the_lowest_limit_of_a_control_group_and_those_around_it_counts() {
    let group = ("/proc/self/cgroup", "0::/system.slice/metastore.service\n");
    let mounts = ("/proc/self/mountinfo", UNIFIED);
    let own = "/sys/fs/cgroup/system.slice/metastore.service/memory.max";
    let around = "/sys/fs/cgroup/system.slice/memory.max";
    let high = "/sys/fs/cgroup/system.slice/metastore.service/memory.high";
    for (files, expected) in [
        ([(own, "max\n"), (around, "max\n")], None),
        (
            [(own, "300000000\n"), (around, "max\n")],
            Some((300_000_000, own)),
        ),
        (
            [(own, "300000000\n"), (around, "200000000\n")],
            Some((200_000_000, around)),
        ),
        (
            [(own, "300000000\n"), (high, "100000000\n")],
            Some((100_000_000, high)),
        ),
    ] {
        let found = lowest(&[MEMINFO, group, mounts, files[0], files[1]]);
        let machine = (MACHINE_BYTES, "the memory of this machine");
        let (bytes, source) = expected.unwrap_or(machine);
        assert_eq!(found, Some((bytes, source.to_owned())));
    }
}

#[test]
fn in_cgroup_v1_the_limit_of_the_groups_around_is_in_the_statistics() {
    let groups = "9:name=systemd:/\n4:cpu,memory:/docker/abc\n0::/\n";
    let all = "33 32 0:30 / /sys/fs/cgroup/memory rw,relatime - cgroup cgroup rw,cpu,memory\n";
    let inside = "33 32 0:30 /docker/abc /sys/fs/cgroup/memory ro - cgroup cgroup rw,cpu,memory\n";
    let stat = "cache 0\nhierarchical_memory_limit 268435456\ntotal_cache 0\n";
    for (mounts, file) in [
        (all, "/sys/fs/cgroup/memory/docker/abc/memory.stat"),
        (inside, "/sys/fs/cgroup/memory/memory.stat"),
    ] {
        let proc = [
            ("/proc/self/cgroup", groups),
            ("/proc/self/mountinfo", mounts),
        ];
        let found = lowest(&[proc[0], proc[1], (file, stat)]);
        assert_eq!(found, Some((268_435_456, file.to_owned())));
        let none = "hierarchical_memory_limit 9223372036854771712\n";
        assert_eq!(lowest(&[proc[0], proc[1], (file, none)]), None);
    }
}

#[test]
fn a_container_sees_its_own_control_group_as_the_root() {
    let mounts = ("/proc/self/mountinfo", UNIFIED);
    let limit = ("/sys/fs/cgroup/memory.max", "1000000000\n");
    // The second group lies outside of the container.
    for group in ["0::/\n", "0::/../other\n"] {
        let found = lowest(&[("/proc/self/cgroup", group), mounts, limit]);
        assert_eq!(found, Some((1_000_000_000, limit.0.to_owned())), "{group}");
    }
}

#[test]
fn the_escapes_of_the_kernel_are_removed_from_paths() {
    assert_eq!(unescape(r"/a\040b\134c"), r"/a b\c");
    assert_eq!(unescape(r"/a\x"), r"/a\x");
}

#[test]
fn the_budget_fits_the_state_with_its_tombstones_and_has_a_floor() {
    let budget = |bytes: u64, source| MemoryBudget::within(&MemoryLimit { bytes, source });
    for bytes in [1, 100 << 20, 300 << 20, 4 << 30, u64::MAX] {
        let MemoryBudget {
            state_bytes,
            spare_bytes,
            log_bytes,
            ..
        } = budget(bytes, LimitSource::Machine);
        let state_bytes = state_bytes.expect("there is a limit");
        assert!(state_bytes > 0, "0 would be no limit");
        assert!(state_bytes == 1 || state_bytes / 5 * 7 + 2 * log_bytes < bytes);
        assert!(state_bytes >= spare_bytes.unwrap() / 3 * 5);
    }
    let address_space = budget(400 << 20, LimitSource::AddressSpace);
    assert!(address_space.state_bytes < budget(400 << 20, LimitSource::Data).state_bytes);
}
