//! The protocols that decide what a sick member does with its entries and its clients.

pub(super) mod availability;
pub(super) mod drop_out;

use availability::Availability;
use drop_out::DropOut;
use drop_out::quorum::Absences;

#[derive(Default)]
pub(super) struct HealthProtocols {
    pub(super) drop_out: DropOut,
    pub(super) absences: Absences,
    pub(super) availability: Availability,
}
