//! Tells differences from noise, and recommends an engine.
//!
//! Each engine is compared with the first, round by round, so that a slow phase of the machine
//! cancels out. Changing an engine costs the operator work, so in doubt the first one stays.

use super::model::{Metric, Run, median};

/// A smaller ratio is no reason for anything, however sure it is.
const RATIO_MIN: f64 = 1.1;

/// No metric counts for more, so that a single one cannot decide.
const RATIO_MAX: f64 = 2.0;

/// Student's t for a two-sided confidence of 99 %, by the degrees of freedom from 1.
const T: [f64; 10] = [63.66, 9.92, 5.84, 4.60, 4.03, 3.71, 3.50, 3.36, 3.25, 3.17];

/// By which factor `run` is better than `base`, or `None` if the difference may be noise. A factor
/// below 1 is worse.
pub fn advantage(run: &Run, base: &Run, metric: Metric) -> Option<f64> {
    let (own, others) = (run.figures.get(&metric)?, base.figures.get(&metric)?);
    let sign = if metric.is_rate() { 1.0 } else { -1.0 };
    let logs = Vec::from_iter(own.iter().zip(others).map(|(own, other)| sign * (own / other).ln()));
    let freedom = logs.len().checked_sub(1).filter(|it| *it > 0)?;
    let mean = logs.iter().sum::<f64>() / logs.len() as f64;
    let variance = logs.iter().map(|it| (it - mean).powi(2)).sum::<f64>() / freedom as f64;
    let margin = T[freedom.min(T.len()) - 1] * (variance / logs.len() as f64).sqrt();
    let is_felt = (median(own) - median(others)).abs() >= metric.least_felt();
    (is_felt && mean.abs() > margin && mean.abs() >= RATIO_MIN.ln()).then(|| mean.exp())
}

/// The differences of an engine from the first.
struct Comparison<'a> {
    run: &'a Run,
    /// From the largest gain to the largest loss.
    differences: Vec<(Metric, f64)>,
    /// The geometric mean over all metrics that count.
    score: f64,
}

impl<'a> Comparison<'a> {
    fn new(run: &'a Run, base: &Run) -> Self {
        // The system takes mapped files back at need, so the resident set does not count.
        let metrics = Vec::from_iter(Metric::ALL.into_iter().filter(|it| *it != Metric::Resident));
        let mut differences =
            Vec::from_iter(metrics.iter().filter_map(|&it| Some((it, advantage(run, base, it)?))));
        differences.sort_by(|a, b| b.1.total_cmp(&a.1));
        // A gain has to be sure, but a loss counts by its median.
        let factor = |metric: &Metric| {
            let [own, other] =
                [run, base].map(|it| it.figures.get(metric).map_or(0.0, |it| median(it)));
            let ratio = if metric.is_rate() { own / other } else { other / own };
            let loss =
                if (own - other).abs() >= metric.least_felt() { ratio.min(1.0) } else { 1.0 };
            advantage(run, base, *metric).unwrap_or(loss).clamp(1.0 / RATIO_MAX, RATIO_MAX)
        };
        let product: f64 = metrics.iter().map(factor).product();
        Comparison { run, differences, score: product.powf(1.0 / metrics.len() as f64) }
    }

    /// Names the largest gains and losses.
    fn reason(&self) -> String {
        let name = |(metric, factor): &(Metric, f64)| {
            format!("{} ({:.1}×)", metric.noun(), factor.max(1.0 / factor))
        };
        let gains = self.differences.iter().filter(|it| it.1 > 1.0).take(3).map(name);
        let losses = self.differences.iter().rev().filter(|it| it.1 < 1.0).take(3).map(name);
        let parts = [("better", Vec::from_iter(gains)), ("worse", Vec::from_iter(losses))];
        let parts = parts.iter().filter(|it| !it.1.is_empty());
        Vec::from_iter(parts.map(|(how, what)| format!("{how} in {}", what.join(", "))))
            .join(", but ")
    }
}

/// The run with which the others are compared: the first engine that keeps its data.
pub fn base(runs: &[Run]) -> Option<&Run> {
    runs.iter().find(|run| run.setting.is_some())
}

/// Returns the recommendation, with its reason and the setting.
pub fn of(runs: &[Run]) -> String {
    let Some(base) = base(runs) else {
        return "No recommendation: no engine that keeps its data was measured.".to_owned();
    };
    if base.error.is_some() {
        return format!(
            "No recommendation: {} has failed, so nothing can be compared with it.",
            base.name
        );
    }
    let choices =
        runs.iter().filter(|run| run.setting.is_some()).skip(1).filter(|run| run.error.is_none());
    let setting = |run: &Run| run.setting.clone().unwrap_or_default();
    let is_default = setting(base) == format!("--engine={}", engine_built_in::DEFAULT.name());
    let keep = match is_default {
        true => format!("Keep the default, {}", base.name),
        false => format!("Keep {} ({})", base.name, setting(base)),
    };
    let others = Vec::from_iter(choices.map(|run| Comparison::new(run, base)));
    let differing = others.iter().filter(|it| !it.differences.is_empty());
    match differing.max_by(|a, b| a.score.total_cmp(&b.score)) {
        None if others.is_empty() => {
            format!("No recommendation: {} is the only engine to choose from.", base.name)
        }
        None => format!("{keep}: there is no difference beyond noise."),
        Some(best) if best.score >= RATIO_MIN => {
            let (name, reason) = (&best.run.name, best.reason());
            format!("Choose {name} ({}): beside {}, it is {reason}.", setting(best.run), base.name)
        }
        Some(best) => {
            let (name, reason) = (&best.run.name, best.reason());
            format!("{keep}: no engine is clearly better overall. {name} is {reason}.")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A run whose figures scatter by up to `noise` around 100 times what is felt, and are better
    /// by the given factors.
    fn run(name: &str, better: &[(Metric, f64)], noise: f64, random: &mut fastrand::Rng) -> Run {
        let figures = Metric::ALL.map(|metric| {
            let factor = better.iter().find(|it| it.0 == metric).map_or(1.0, |it| it.1);
            let usual = 100.0 * metric.least_felt().max(1.0);
            let value = if metric.is_rate() { usual * factor } else { usual / factor };
            (metric, Vec::from_iter((0..5).map(|_| value * (1.0 + noise * random.f64()))))
        });
        let setting = Some(format!("--engine={name}"));
        Run { name: name.to_owned(), setting, figures: figures.into(), ..Run::default() }
    }

    #[test]
    fn two_copies_rarely_differ_at_any_noise() {
        let random = &mut fastrand::Rng::with_seed(1);
        for noise in [0.05, 0.3, 2.0] {
            let mut copies = || of(&["redb", "copy"].map(|name| run(name, &[], noise, random)));
            let verdicts = Vec::from_iter((0..500).map(|_| copies()));
            let alike = verdicts.iter().filter(|it| it.ends_with("no difference beyond noise."));
            assert!(alike.count() >= 425, "{noise}");
            assert!(verdicts.iter().all(|it| it.starts_with("Keep the default")), "{noise}");
        }
    }

    #[test]
    fn an_engine_wins_by_several_metrics_and_only_if_it_can_be_chosen() {
        use Metric::{Disk, List, Reads, Writes};
        let random = &mut fastrand::Rng::with_seed(2);
        let mut beside_redb = |better: &[_], change: fn(&mut Run)| {
            let mut runs = [run("redb", &[], 0.01, random), run("x", better, 0.01, random)];
            change(&mut runs[1]);
            of(&runs)
        };
        let better = [(Writes, 3.0), (Reads, 2.0), (List, 1.8), (Disk, 0.5)];
        assert_eq!(
            beside_redb(&better, |_| ()),
            "Choose x (--engine=x): beside redb, it is better in writes (3.0×), reads (2.0×), \
             large lists (1.8×), but worse in disk space (2.0×)."
        );
        assert!(beside_redb(&better, |it| it.setting = None).starts_with("No recommendation"));
        assert!(beside_redb(&better, |it| it.error = Some("x".into())).starts_with("No rec"));
        let stalls: fn(&mut Run) = |it| it.figures.get_mut(&Writes).unwrap()[0] /= 20.0;
        let smaller = [(Writes, 0.5), (Disk, 2.0), (Metric::Anonymous, 1.6)];
        assert!(beside_redb(&smaller, stalls).starts_with("Keep the default"));
        assert!(beside_redb(&[(Disk, 9.0)], |_| ()).starts_with("Keep the default, redb: no eng"));
        assert!(beside_redb(&[(Writes, 0.25)], |_| ()).ends_with("x is worse in writes (4.0×)."));
        assert!(beside_redb(&[(Writes, 1.05)], |_| ()).ends_with("beyond noise."));
    }
}
