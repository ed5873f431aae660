//! Real processes under load and faults. [`harness`] has the cluster, the faults, the loads and their checks, and each
//! other module is a configuration of it.
//!
//! A configuration needs the machine to itself, so select one with a filter such as `chaos::`. `METASTORE_TEST_SEED`
//! sets the seed. A seed gives the same faults but not the same run, because the scheduling of processes differs.

mod chaos;
mod crash;
mod harness;
mod power_loss;
mod robustness;
mod rolling_restart;
mod soak;
