//! Takes the place of the crate `base2histogram`, and records nothing.
//!
//! openraft 0.10.0-alpha.37 fills histograms even without its feature `runtime-stats`, which is the only way to read them.
//! The first histogram makes base2histogram 0.2.3 and 0.2.4 build 25 MiB of tables, which was most of an empty member's
//! memory. Delete this crate once `findings/openraft-unused-histograms-take-25-mib.sh` fails with newer releases.

#![forbid(unsafe_code)]
#![allow(
    missing_docs,
    clippy::unused_self,
    reason = "openraft dictates these items"
)]

use std::fmt;
use std::marker::PhantomData;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Histogram<T = ()>(PhantomData<T>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PercentileStats {
    pub samples: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
}

#[derive(Clone, Debug, Default)]
pub struct AsciiChart;

impl<T> Histogram<T> {
    pub fn new() -> Self {
        Self(PhantomData)
    }

    pub fn record(&mut self, _value: u64) {}

    pub fn record_n(&mut self, _value: u64, _count: u64) {}

    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats::default()
    }
}

impl AsciiChart {
    pub fn new() -> Self {
        Self
    }

    #[must_use]
    pub fn add(self, _name: &str, _histogram: Histogram) -> Self {
        self
    }

    pub fn detailed(&self) -> &'static str {
        "not recorded"
    }
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("not recorded")
    }
}
