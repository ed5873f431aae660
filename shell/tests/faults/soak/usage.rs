//! What the members take of the machine, as the kernel reports it: samples, their chart, and the rule for growth.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::harness::cluster::Cluster;

/// Each has the growth that counts as noise, on top of a tenth.
const MEASURES: [(&str, f64); 4] = [
    ("Anonymous memory, MiB", 2.0),
    ("Open files and sockets", 2.0),
    ("Data directory, MiB", 8.0),
    ("All backups, MiB", 2.0),
];
const COLOURS: [&str; 3] = ["#0b62a4", "#e69f00", "#999"];

pub(super) struct Usage {
    pub(super) chart: PathBuf,
    backups: PathBuf,
    minutes: Vec<f64>,
    /// The samples by measure and member.
    lines: [[Vec<f64>; 3]; 4],
}

impl Usage {
    pub(super) fn new(backups: PathBuf) -> Self {
        Self {
            chart: Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("soak.svg"),
            backups,
            minutes: Vec::new(),
            lines: Default::default(),
        }
    }

    /// Draws the chart each time, so that a run that fails has one too.
    pub(super) fn sample(&mut self, time: Duration, cluster: &Cluster) {
        self.minutes.push(time.as_secs_f64() / 60.0);
        let [memory, files, data, backups] = &mut self.lines;
        for index in cluster.all() {
            let member = cluster.member(index);
            let process = PathBuf::from(format!("/proc/{}", member.pid()));
            let status = fs::read_to_string(process.join("status")).unwrap();
            let mut words = status.split_whitespace().skip_while(|it| *it != "RssAnon:");
            let kib: f64 = words.nth(1).expect("the member runs").parse().unwrap();
            memory[index].push(kib / 1024.0);
            files[index].push(fs::read_dir(process.join("fd")).unwrap().count() as f64);
            data[index].push(mib_on_disk(&member.data_dir()));
        }
        backups[0].push(mib_on_disk(&self.backups));
        fs::write(&self.chart, self.draw()).unwrap();
    }

    /// Prints the levels, and returns those that keep growing. Each fault starts the other members at a new level, so
    /// they are held against the highest level of any member.
    pub(super) fn growing(&self) -> Vec<&'static str> {
        let mut growing = Vec::new();
        for ((name, noise), lines) in MEASURES.into_iter().zip(&self.lines) {
            let all = Vec::from_iter(
                lines
                    .iter()
                    .filter(|it| !it.is_empty())
                    .map(|it| levels(it)),
            );
            println!("{name}, in the second and the last third: {all:.0?}");
            let highest = |third: usize| all.iter().map(|it| it[third]).fold(0.0, f64::max);
            let grows = |[before, after]: [f64; 2]| after > before * 1.1 + noise;
            growing.extend((grows(all[0]) || grows([0, 1].map(highest))).then_some(name));
        }
        growing
    }

    fn draw(&self) -> String {
        let mut svg = String::from(
            "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 800 670' font-family='sans-serif' font-size='13'>\n\
             <rect width='800' height='670' fill='white'/>\n\
             <text x='50' y='660'>The blue member is never restarted, and leads between the faults.</text>\n",
        );
        let end = self.minutes.last().unwrap();
        for (row, ((name, _), lines)) in MEASURES.iter().zip(&self.lines).enumerate() {
            let top = lines.iter().flatten().copied().fold(1.0, f64::max);
            svg += &format!(
                "<g transform='translate(50 {})' text-anchor='end'><text y='-8' text-anchor='start'>{name}</text>\
                 <path d='M0 0V110H730' fill='none' stroke='black'/><text x='-5' y='10'>{top:.0}</text>\
                 <text x='-5' y='110'>0</text><text x='730' y='125'>{end:.0} minutes</text>\n",
                30 + row * 160
            );
            for (line, colour) in lines.iter().zip(COLOURS).rev() {
                let point = |(x, y): (&f64, &f64)| {
                    format!("{:.0},{:.0} ", x / end * 730.0, 110.0 - y / top * 110.0)
                };
                let points = String::from_iter(self.minutes.iter().zip(line).map(point));
                svg += &format!("<polyline fill='none' stroke='{colour}' points='{points}'/>\n");
            }
            svg += "</g>\n";
        }
        svg + "</svg>\n"
    }
}

/// The means of the second and the last third. In the first, the caches fill and the rate rises.
fn levels(line: &[f64]) -> [f64; 2] {
    let third = line.len() / 3;
    [1, 2].map(|it| line[it * third..][..third].iter().sum::<f64>() / third as f64)
}

/// Files may vanish meanwhile.
fn mib_on_disk(path: &Path) -> f64 {
    let own = fs::metadata(path).map_or(0.0, |it| it.blocks() as f64 / 2048.0);
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    own + entries.map(|it| mib_on_disk(&it.path())).sum::<f64>()
}

#[test]
fn a_leak_is_growth_and_a_sawtooth_on_a_plateau_is_not() {
    let growing = |leaks: [f64; 3]| {
        let mut usage = Usage::new(PathBuf::new());
        let sample =
            |time: u32, leak| f64::from(time.min(100) + time % 15) + leak * f64::from(time);
        usage
            .lines
            .fill(leaks.map(|leak| (0..360).map(|it| sample(it, leak)).collect()));
        usage.growing().len()
    };
    assert_eq!(
        [[0.0; 3], [0.2, 0.0, 0.0], [0.0, 0.0, 0.2]].map(growing),
        [0, 4, 4]
    );
}
