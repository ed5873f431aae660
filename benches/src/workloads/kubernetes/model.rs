//! The model of a Kubernetes cluster: its objects, their keys and sizes, and when each is written.
//!
//! The comment on each constant says whether it is a Kubernetes default or an assumption.

use std::time::Duration;

/// The size of a cluster, and how often its pods change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Model {
    pub(crate) nodes: u32,
    pub(crate) pods_per_node: u32,
    /// After this time a pod is replaced with a new one.
    pub(crate) pod_lifetime: Duration,
    pub(crate) api_servers: usize,
}

/// A kind of Kubernetes object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Resource {
    NodeLease,
    Node,
    Pod,
    Event,
}

/// An object. A pod that replaces another has the same index and the next generation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Object {
    pub(super) resource: Resource,
    pub(super) index: u32,
    pub(super) generation: u32,
}

/// A write. It creates, updates or deletes the object that has this index at that time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Write {
    pub(super) index: u32,
    pub(super) deletes: bool,
}

impl Model {
    /// How many objects there are at the start.
    pub(super) fn objects(&self, resource: Resource) -> u32 {
        match resource {
            Resource::NodeLease | Resource::Node => self.nodes,
            Resource::Pod => self.nodes * self.pods_per_node,
            Resource::Event => 0,
        }
    }

    /// Writes per second.
    pub(super) fn rate(&self, resource: Resource) -> f64 {
        match resource {
            Resource::NodeLease => f64::from(self.nodes) / NODE_LEASE_INTERVAL.as_secs_f64(),
            Resource::Node => f64::from(self.nodes) / NODE_STATUS_INTERVAL.as_secs_f64(),
            Resource::Pod => self.replacement_rate() * f64::from(POD_WRITES),
            Resource::Event => self.replacement_rate() * f64::from(POD_EVENTS),
        }
    }

    /// The write `number` of a resource, counted from zero.
    pub(super) fn write(&self, resource: Resource, number: u32) -> Write {
        let objects = self.objects(resource);
        let step = number % POD_WRITES;
        let index = match resource {
            Resource::Event => number,
            Resource::NodeLease | Resource::Node => scatter(number, objects),
            Resource::Pod => {
                // Replacements overlap: each step follows the one before at a distance of this many pods.
                let distance = due_within(self.replacement_rate(), POD_STEP_INTERVAL);
                let behind = step * distance.min(objects / POD_WRITES);
                scatter(number / POD_WRITES + objects - behind, objects)
            }
        };
        let deletes = resource == Resource::Pod && step == POD_DELETE_STEP;
        Write { index, deletes }
    }

    /// The prefix of the list `number`: the pods of one namespace.
    pub(super) fn list_prefix(&self, number: u32) -> String {
        let namespaces = self.objects(Resource::Pod).div_ceil(NAMESPACE_OBJECTS);
        Resource::Pod.namespace_prefix(number % namespaces.max(1))
    }

    fn replacement_rate(&self) -> f64 {
        f64::from(self.objects(Resource::Pod)) / self.pod_lifetime.as_secs_f64()
    }
}

impl Resource {
    /// All resources, in the order of their discriminants.
    pub(super) const ALL: [Self; 4] = [Self::NodeLease, Self::Node, Self::Pod, Self::Event];

    /// The prefix of all its keys.
    pub(super) fn prefix(self) -> String {
        let name = match self {
            Self::NodeLease => "leases/kube-node-lease",
            Self::Node => "minions",
            Self::Pod => "pods",
            Self::Event => "events",
        };
        format!("{PREFIX}{name}/")
    }

    /// Assumption: the size of an object as protobuf, with its managed fields.
    pub(super) fn value_bytes(self) -> usize {
        match self {
            Self::NodeLease => 500,
            Self::Node => 6000,
            Self::Pod => 3500,
            Self::Event => 700,
        }
    }

    fn namespace_prefix(self, namespace: u32) -> String {
        format!("{}namespace-{namespace:06}/", self.prefix())
    }
}

impl Object {
    /// The key. It ends with the index and the generation.
    pub(super) fn key(self) -> Vec<u8> {
        let prefix = match self.resource {
            Resource::NodeLease | Resource::Node => self.resource.prefix(),
            namespaced => namespaced.namespace_prefix(self.index / NAMESPACE_OBJECTS),
        };
        format!("{prefix}{:08x}-{:08x}", self.index, self.generation).into_bytes()
    }

    /// The inverse of [`key`](Self::key).
    pub(super) fn parse(resource: Resource, key: &[u8]) -> Option<Self> {
        let name = key.rsplit(|byte| *byte == b'/').next()?;
        let (index, generation) = std::str::from_utf8(name).ok()?.split_once('-')?;
        Some(Self {
            resource,
            index: u32::from_str_radix(index, 16).ok()?,
            generation: u32::from_str_radix(generation, 16).ok()?,
        })
    }
}

/// How many operations are due within `time` at `rate` per second, if the first is due at once.
#[allow(clippy::cast_possible_truncation)]
pub(super) fn due_within(rate: f64, time: Duration) -> u32 {
    (rate * time.as_secs_f64()).ceil() as u32
}

/// Visits each of `count` indices once per round, but not in the order of their keys.
fn scatter(number: u32, count: u32) -> u32 {
    const PRIME: u64 = 2_654_435_761;
    u32::try_from(u64::from(number) * PRIME % u64::from(count)).expect("below the count")
}

/// Every key that the workload writes or deletes starts with this.
pub(super) const PREFIX: &str = "/metastore-bench/kubernetes/";
/// Default: a kubelet renews its lease of 40 s after a quarter of that time.
const NODE_LEASE_INTERVAL: Duration = Duration::from_secs(10);
/// Default: the kubelet's `nodeStatusReportFrequency`.
const NODE_STATUS_INTERVAL: Duration = Duration::from_secs(300);
/// Assumption: the steps of a replacement are deletion timestamp, last status, deletion, creation, binding, and three
/// status changes.
const POD_WRITES: u32 = 8;
const POD_DELETE_STEP: u32 = 2;
/// Assumption: the time between two steps.
const POD_STEP_INTERVAL: Duration = Duration::from_millis(500);
/// Assumption: Killing, Scheduled, Pulled, Created and Started.
const POD_EVENTS: u32 = 5;
/// The scalability SIG's threshold of pods per namespace.
const NAMESPACE_OBJECTS: u32 = 3000;
/// Default: `--event-ttl` plus the time for which a lease is reused.
pub(super) const EVENT_TTL_SECONDS: i64 = 3660;
/// Default: `--lease-reuse-duration-seconds`.
pub(super) const LEASE_REUSE_TIME: Duration = Duration::from_secs(60);
/// Default: the most events that share a lease.
pub(super) const LEASE_EVENTS_MAX: u32 = 1000;
/// Default: the page size with which the watch cache is filled.
pub(super) const CACHE_PAGE_KEYS: i64 = 10_000;
/// Default: the page size of kubectl and client-go.
pub(super) const CLIENT_PAGE_KEYS: i64 = 500;
/// Assumption: how often each API server passes a client's list on to the store.
pub(super) const LIST_INTERVAL: Duration = Duration::from_secs(5);
/// Default: `--etcd-compaction-interval`.
pub(super) const COMPACTION_INTERVAL: Duration = Duration::from_secs(300);
/// Default, per API server: `--max-requests-inflight` plus `--max-mutating-requests-inflight`.
pub(super) const IN_FLIGHT_MAX: usize = 600;

#[cfg(test)]
mod tests {
    use super::*;

    const MODEL: Model = Model {
        nodes: 600,
        pods_per_node: 30,
        pod_lifetime: Duration::from_secs(1800),
        api_servers: 3,
    };

    #[test]
    fn rates_follow_from_the_size() {
        let rates = Resource::ALL.map(|resource| MODEL.rate(resource));
        assert_eq!(rates, [60.0, 2.0, 80.0, 50.0]);
    }

    #[test]
    fn every_node_renews_its_lease_once_per_round() {
        let index = |number| MODEL.write(Resource::NodeLease, number).index;
        let mut indices: Vec<u32> = (0..600).map(index).collect();
        assert!((600..1200).map(index).eq(indices.iter().copied()));
        indices.sort_unstable();
        assert!(indices.into_iter().eq(0..600));
    }

    #[test]
    fn a_lifetime_has_seven_puts_and_one_deletion_per_pod() {
        for (nodes, pods_per_node) in [(1, 1), (3, 3), (600, 30)] {
            let model = Model {
                nodes,
                pods_per_node,
                ..MODEL
            };
            let pods = model.objects(Resource::Pod);
            let mut counts = vec![[0, 0]; pods as usize];
            for number in 0..pods * POD_WRITES {
                let write = model.write(Resource::Pod, number);
                counts[write.index as usize][usize::from(write.deletes)] += 1;
            }
            assert!(counts.iter().all(|count| *count == [7, 1]));
        }
    }

    #[test]
    fn the_steps_of_a_pod_are_half_a_second_apart() {
        let steps = (0..1000).filter(|number| MODEL.write(Resource::Pod, *number).index == 0);
        // There are 80 writes per second.
        assert!(steps.eq((0..8).map(|step| step * 41)));
    }

    #[test]
    fn a_key_is_under_the_prefix_and_names_its_object() {
        for resource in Resource::ALL {
            let object = Object {
                resource,
                index: 70_000,
                generation: 11,
            };
            assert!(object.key().starts_with(PREFIX.as_bytes()));
            assert_eq!(Object::parse(resource, &object.key()), Some(object));
        }
    }
}
