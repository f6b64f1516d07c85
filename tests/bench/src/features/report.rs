//! The Markdown table of the results.

use std::fmt;

use super::cost::Cost;

struct Measurement {
    size: String,
    cost: Cost,
    baseline_name: String,
    baseline: Cost,
}

/// The measurements of each row, in the order of their sizes.
#[derive(Default)]
pub struct Report {
    rows: Vec<(String, Vec<Measurement>)>,
}

fn milliseconds(cost: &Cost) -> f64 {
    cost.median.time.as_secs_f64() * 1e3
}

impl Report {
    pub fn add(&mut self, name: &str, size: &str, cost: Cost, (baseline_name, baseline): (&str, Cost)) {
        eprintln!("{name}, {size}: {:.1} ms", milliseconds(&cost));

        let measurement =
            Measurement { size: size.to_owned(), cost, baseline_name: baseline_name.to_owned(), baseline };
        match self.rows.iter_mut().find(|(known, _)| known == name) {
            Some((_, measurements)) => measurements.push(measurement),
            None => self.rows.push((name.to_owned(), vec![measurement])),
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "| row | size | ms | CPU ms | KiB received | baseline | its ms | its CPU ms | ratio | growth |"
        )?;
        writeln!(f, "|---|---|---:|---:|---:|---|---:|---:|---:|---:|")?;

        for (name, measurements) in &self.rows {
            let mut previous_ms = None;

            for Measurement { size, cost, baseline_name, baseline } in measurements {
                let [ms, baseline_ms] = [cost, baseline].map(milliseconds);
                let [cpu_ms, baseline_cpu_ms] = [cost, baseline].map(|cost| cost.cpu.as_millis());
                let ratio = ms / baseline_ms;
                let kib = match cost.median.bytes {
                    0 => String::new(),
                    bytes => bytes.div_ceil(1024).to_string(),
                };
                let growth = match previous_ms.replace(ms) {
                    Some(previous_ms) => format!("{:.1}", ms / previous_ms),
                    None => String::new(),
                };

                write!(f, "| {name} | {size} | {ms:.1} | {cpu_ms} | {kib} ")?;
                writeln!(
                    f,
                    "| {baseline_name} | {baseline_ms:.1} | {baseline_cpu_ms} | {ratio:.2} | {growth} |"
                )?;
            }
        }

        Ok(())
    }
}
