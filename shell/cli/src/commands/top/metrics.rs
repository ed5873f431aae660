//! Parses as much of Prometheus's text format as `top` needs.

use std::collections::{BTreeMap, BTreeSet};

/// The value of each series, by its name and then by its labels as they are written.
#[derive(Clone, Default)]
pub(super) struct Metrics(BTreeMap<String, BTreeMap<String, f64>>);

/// Labels that a series must have.
type Labels<'a> = &'a [(&'a str, &'a str)];

impl Metrics {
    pub(super) fn parse(text: &str) -> Self {
        let mut all = Self::default();
        for line in text.lines().filter(|it| !it.starts_with('#')) {
            if let Some((series, value)) = line.rsplit_once(' ')
                && let Ok(value) = value.parse()
            {
                let (name, labels) = series.split_once('{').unwrap_or((series, ""));
                all.0
                    .entry(name.into())
                    .or_default()
                    .insert(labels.into(), value);
            }
        }
        all
    }

    /// Returns the increase of each counter. A counter that has decreased was reset, and counts from zero.
    pub(super) fn since(&self, before: &Self) -> Self {
        let mut grown = self.clone();
        for (name, series) in &mut grown.0 {
            for (labels, value) in series {
                let old = before.0.get(name).and_then(|it| it.get(labels));
                *value -= old.copied().filter(|old| old <= value).unwrap_or(0.0);
            }
        }
        grown
    }

    pub(super) fn sum(&self, name: &str, wanted: Labels<'_>) -> f64 {
        self.series(name, wanted)
            .fold(0.0, |sum, (_, value)| sum + value)
    }

    /// Returns the values of a label in all series that are above zero.
    pub(super) fn values(&self, name: &str, label_name: &str) -> BTreeSet<&str> {
        let series = self.series(name, &[]).filter(|(_, value)| *value > 0.0);
        series
            .filter_map(|(labels, _)| label(labels, label_name))
            .collect()
    }

    /// Returns the upper bound of the bucket that contains this quantile, or `None` if the histogram is empty.
    pub(super) fn quantile_bound(
        &self,
        name: &str,
        wanted: Labels<'_>,
        quantile: f64,
    ) -> Option<f64> {
        let (buckets, mut counts) = (format!("{name}_bucket"), BTreeMap::<&str, f64>::new());
        for (labels, count) in self.series(&buckets, wanted) {
            *counts.entry(label(labels, "le")?).or_default() += count;
        }
        let total = counts.get("+Inf").filter(|it| **it > 0.0)?;
        let reached = counts
            .iter()
            .filter(|(_, count)| **count >= total * quantile);
        reached
            .filter_map(|(bound, _)| bound.parse().ok())
            .min_by(f64::total_cmp)
    }

    fn series<'a, 'b>(
        &'a self,
        name: &str,
        wanted: Labels<'b>,
    ) -> impl Iterator<Item = (&'a str, f64)> + use<'a, 'b> {
        let all = self.0.get(name).into_iter().flatten();
        let all = all.map(|(labels, value)| (labels.as_str(), *value));
        all.filter(|(labels, _)| {
            wanted
                .iter()
                .all(|(name, value)| label(labels, name) == Some(value))
        })
    }
}

/// Splitting at commas is enough, because the labels that `top` reads have no commas or quotes in their values.
fn label<'a>(labels: &'a str, name: &str) -> Option<&'a str> {
    labels.split(',').find_map(|it| {
        it.strip_prefix(name)?
            .strip_prefix("=\"")?
            .split('"')
            .next()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quantile_is_that_of_the_time_between_two_scrapes() {
        let scrape = |counts: [u32; 3]| {
            let bounds = ["0.5", "1e+01", "+Inf"].into_iter().zip(counts);
            let lines =
                bounds.map(|(le, count)| format!("s_bucket{{m=\"a\",le=\"{le}\"}} {count}\n"));
            Metrics::parse(&format!("# HELP s 1\nup 3\n{}", String::from_iter(lines)))
        };
        let grown = scrape([1060, 1098, 1100]).since(&scrape([1000; 3]));
        let bounds = [0.5, 0.9, 0.99].map(|it| grown.quantile_bound("s", &[("m", "a")], it));
        assert_eq!(bounds, [Some(0.5), Some(10.0), Some(f64::INFINITY)]);
        assert_eq!(grown.quantile_bound("s", &[("m", "b")], 0.5), None);
        let restarted = scrape([7; 3]).since(&scrape([1000; 3]));
        assert_eq!(restarted.sum("s_bucket", &[("le", "+Inf")]), 7.0);
    }
}
