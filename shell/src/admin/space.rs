//! Samples the sizes of the largest prefixes over time. A sample reads the whole store, so a larger store is sampled
//! less often.

use std::sync::Arc;
use std::time::Duration;

use metastore_core::state::published::Published;
use metastore_core::state::quota::largest_prefixes;
use metastore_proto::metastorepb::{PrefixSize, SpaceSample};
use tokio::time::Instant;
use tonic::Status;

use super::state::AdminState;
use crate::admission::{AdmittedRequest, blocking_read};

/// The pause after a sample is so many times as long as the sample took, within these bounds.
const PAUSE_FACTOR: u32 = 1000;
const PAUSE_MIN: Duration = Duration::from_secs(10);
const PAUSE_MAX: Duration = Duration::from_secs(900);

const SAMPLES_MAX: usize = 300;
const AGE_SECONDS_MAX: i64 = 7 * 24 * 3600;
const PREFIXES_MAX: usize = 12;
const PREFIX_BYTES_MAX: usize = 200;

/// Takes samples until the server stops.
pub(crate) async fn sample(admin: Arc<AdminState>) {
    let mut pause = PAUSE_MIN;
    loop {
        tokio::time::sleep(pause).await;
        let (began, published) = (Instant::now(), Arc::clone(&admin.context.published()));
        if let Ok(sample) = tokio::task::spawn_blocking(move || take(&published)).await {
            add(&mut admin.space.lock(), sample);
        }
        pause = (began.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX);
    }
}

/// Returns all stored samples, followed by a fresh one.
pub(super) async fn history(
    admin: &AdminState,
    request: &AdmittedRequest,
) -> Result<Vec<SpaceSample>, Status> {
    let mut samples = admin.space.lock().clone();
    let read = |published: &Published, _: &mut _| Ok(take(published));
    samples.push(blocking_read::run_from(request, blocking_read::LAST_CLASS, read).await?);
    Ok(samples)
}

fn take(published: &Published) -> SpaceSample {
    let largest = largest_prefixes(&published.view, PREFIXES_MAX).into_iter();
    let prefixes = largest.map(|(bytes, prefix)| PrefixSize {
        prefix: prefix.iter().take(PREFIX_BYTES_MAX).copied().collect(),
        bytes,
    });
    SpaceSample {
        unix_seconds: chrono::Utc::now().timestamp(),
        bytes: published.bytes_in_use,
        prefixes: prefixes.collect(),
    }
}

/// When there are too many, it drops the sample that leaves the smallest gap for its age.
fn add(samples: &mut Vec<SpaceSample>, sample: SpaceSample) {
    let now = sample.unix_seconds;
    samples.retain(|it| (now - AGE_SECONDS_MAX..now).contains(&it.unix_seconds));
    samples.push(sample);
    if samples.len() > SAMPLES_MAX {
        let time = |index: usize| samples[index].unix_seconds;
        let loss = |index: &usize| {
            (time(index + 1) - time(index - 1)) * AGE_SECONDS_MAX / (now - time(*index))
        };
        let least = (1..SAMPLES_MAX).min_by_key(loss).expect("there are many");
        samples.remove(least);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_samples_thin_out_and_the_last_hour_stays_dense() {
        let (mut samples, now) = (Vec::new(), 2 * 24 * 3600);
        for unix_seconds in (0..=now).step_by(60) {
            add(
                &mut samples,
                SpaceSample {
                    unix_seconds,
                    ..SpaceSample::default()
                },
            );
        }
        assert_eq!((samples.len(), samples[0].unix_seconds), (SAMPLES_MAX, 0));
        for pair in samples.windows(2) {
            let (gap, age) = (
                pair[1].unix_seconds - pair[0].unix_seconds,
                now - pair[0].unix_seconds,
            );
            assert!(gap <= 60.max(age / 10), "{gap} s at an age of {age} s");
        }
    }
}
