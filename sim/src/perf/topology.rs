//! The placement of members, and the latencies between them.

use std::time::Duration;

use crate::runner::rng::Rng;

/// How members are spread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Topology {
    /// All in one zone of a data centre.
    OneZone,
    /// Spread round-robin over three zones of a region.
    ThreeZones,
    /// Spread round-robin over three regions.
    ThreeRegions,
    /// Spread round-robin over three continents. Every round trip between them is longer than the heartbeat interval.
    ThreeContinents,
}

impl Topology {
    pub(crate) const ALL: [Topology; 4] = [
        Topology::OneZone,
        Topology::ThreeZones,
        Topology::ThreeRegions,
        Topology::ThreeContinents,
    ];

    /// Its name in the table.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Topology::OneZone => "one zone",
            Topology::ThreeZones => "three zones",
            Topology::ThreeRegions => "three regions",
            Topology::ThreeContinents => "three continents",
        }
    }

    /// The minimum one-way latency from one member to another.
    pub(crate) fn one_way(self, from: u64, to: u64) -> Duration {
        let (from, to) = (from % PLACES, to % PLACES);
        let (low, high) = (from.min(to), from.max(to));
        match self {
            Topology::OneZone => WITHIN_ZONE,
            Topology::ThreeZones if from == to => WITHIN_ZONE,
            Topology::ThreeZones => BETWEEN_ZONES,
            _ if from == to => BETWEEN_ZONES,
            Topology::ThreeRegions => match (low, high) {
                (0, 1) => Duration::from_millis(40),
                (0, _) => Duration::from_millis(65),
                _ => Duration::from_millis(30),
            },
            Topology::ThreeContinents => match (low, high) {
                (0, 1) => Duration::from_millis(90),
                (0, _) => Duration::from_millis(120),
                _ => Duration::from_millis(60),
            },
        }
    }

    /// The bandwidth from one member to another.
    pub(crate) fn bytes_per_second(self) -> u64 {
        match self {
            Topology::OneZone | Topology::ThreeZones => 10_000_000_000 / 8,
            Topology::ThreeRegions | Topology::ThreeContinents => 1_000_000_000 / 8,
        }
    }
}

/// Adds up to 20% of jitter to a latency, and doubles it in one case of a hundred.
pub(crate) fn with_jitter(min: Duration, rng: &mut Rng) -> Duration {
    let longer = min * u32::try_from(rng.between(0, 200)).unwrap_or(0) / 1000;
    match rng.permille(10) {
        true => min * 2,
        false => min + longer,
    }
}

/// The time to write and fsync a batch: 150 to 250 µs, or 2 ms in one case of a hundred, plus `bytes` at 1 GB/s.
pub(crate) fn sync(bytes: u64, rng: &mut Rng) -> Duration {
    let sync = Duration::from_micros(rng.between(150, 250));
    let sync = match rng.permille(10) {
        true => Duration::from_millis(2),
        false => sync,
    };
    sync + Duration::from_nanos(bytes)
}

/// Members are assigned to these places in turn.
const PLACES: u64 = 3;
/// The latency between the nodes of one zone, and from a client to its member.
pub(crate) const WITHIN_ZONE: Duration = Duration::from_micros(50);
const BETWEEN_ZONES: Duration = Duration::from_micros(400);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_are_symmetric_and_grow_with_the_topology() {
        for shape in Topology::ALL {
            for (from, to) in [(1, 2), (1, 3), (2, 3), (4, 6), (1, 4)] {
                assert_eq!(shape.one_way(from, to), shape.one_way(to, from));
            }
        }
        let route = |shape: Topology| shape.one_way(1, 2);
        assert!(route(Topology::OneZone) < route(Topology::ThreeZones));
        assert!(route(Topology::ThreeZones) < route(Topology::ThreeRegions));
        assert!(route(Topology::ThreeRegions) < route(Topology::ThreeContinents));
        assert_eq!(Topology::ThreeZones.one_way(1, 4), WITHIN_ZONE);
    }

    #[test]
    fn jitter_never_shortens() {
        let mut rng = Rng::new(1, "jitter");
        for _ in 0..1000 {
            let takes = with_jitter(WITHIN_ZONE, &mut rng);
            assert!((WITHIN_ZONE..=WITHIN_ZONE * 2).contains(&takes));
            assert!(sync(1000, &mut rng) >= Duration::from_micros(151));
        }
    }
}
