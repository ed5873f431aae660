#!/usr/bin/env bash
# The crate prometheus 0.14.0: its process collector rounds process_cpu_seconds_total down to whole seconds.
#
# Expected: the metric has fractions of a second, as etcd's has, so that rate() over a minute shows the CPU use of a
# nearly idle server.
# Seen: the metric is 0 when the kernel has counted 0.5 s, and 1 when it has counted 1.5 s.
#
# Needs Linux, Rust and crates.io. Exits with 0 as long as it is so.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
mkdir src
cat >Cargo.toml <<'TOML'
[package]
name = "finding"
edition = "2024"

[dependencies]
prometheus = { version = "=0.14.0", default-features = false, features = ["process"] }

[profile.dev]
debug = false
TOML
cat >src/main.rs <<'RUST'
/// The user and system time of this process, in hundredths of a second.
fn ticks() -> u64 {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap();
    stat.split(' ').skip(13).take(2).map(|it| it.parse::<u64>().unwrap()).sum()
}

fn main() {
    for until in [50, 150] {
        while ticks() < until {}
        let text = prometheus::TextEncoder::new().encode_to_string(&prometheus::gather()).unwrap();
        print!("{} ", text.lines().find_map(|it| it.strip_prefix("process_cpu_seconds_total ")).unwrap());
    }
}
RUST
seen=$(cargo run --quiet)
echo "process_cpu_seconds_total after 0.5 s and 1.5 s of CPU time: $seen"
[[ $seen == "0 1 " ]]
