//! Ranges of the worker pools: `workers.push: {min: 1, max: 8}`.
//!
//! After loading, `workers.push` is the lower end. So code that knows no ranges, such as the generator of systemd units
//! or a daemon of release 0.6, sees the minimum as a plain number.

use wk_types::Pool;

use crate::load::KeySources;
use crate::problem::{Problem, Source};
use crate::schema::Workers;
use crate::value::PoolSize;

/// Largest upper end of a default range. A roll with `--surge` needs as many further slots, and a pool has 64.
const DEFAULT_SIZE_MAX: u16 = 32;

impl Workers {
    /// Upper end of the range of a pool. `None`: its size is fixed.
    pub fn max(&self, pool: Pool) -> Option<u16> {
        let (size, max) = match pool {
            Pool::User => (self.user, self.user_max),
            Pool::Channel => (self.channel, self.channel_max),
            Pool::Push => (self.push, self.push_max),
        };
        if max > size.0 { Some(max) } else { None }
    }
}

/// Makes the lower end of each range the size of its pool. A number replaces a range from a source of lower priority.
pub(crate) fn resolve(
    workers: &mut Workers,
    sources: &mut KeySources,
    problems: &mut Vec<Problem>,
    warnings: &mut Vec<String>,
) {
    for (key, size, min, max) in pools(workers) {
        let min_key = format!("{key}.min");
        let max_key = format!("{key}.max");
        for (end_key, end) in [(&min_key, &mut *min), (&max_key, &mut *max)] {
            if priority(sources.get(end_key)) < priority(sources.get(key)) {
                *end = 0;
                sources.remove(end_key);
            }
        }
        if *min > 0 {
            *size = *min;
            if let Some(source) = sources.get(&min_key).cloned() {
                sources.insert(key.to_owned(), source);
            }
            if *max == 0 {
                warnings.push(format!("{min_key} without {max_key} is a fixed size"));
            }
        }
        if (1..*size).contains(max) {
            let source = sources.get(&max_key).cloned().unwrap_or_default();
            problems.push(Problem::new(&max_key, format!("at least the lower end, {size}"), source));
        }
    }
}

/// Gives each pool without a setting the range from `auto` to half of the cores.
pub(crate) fn set_defaults(workers: &mut Workers, sources: &KeySources, cores: usize) {
    for (key, size, _, max) in pools(workers) {
        if !sources.keys().any(|set| set.starts_with(key)) {
            *size = PoolSize::for_cores(cores).0;
            *max = u16::try_from(cores / 2).unwrap_or(u16::MAX).clamp(2, DEFAULT_SIZE_MAX);
        }
    }
}

/// Key, size, lower end and upper end of each pool.
fn pools(workers: &mut Workers) -> [(&'static str, &mut u16, &mut u16, &mut u16); 3] {
    [
        ("workers.user", &mut workers.user.0, &mut workers.user_min, &mut workers.user_max),
        ("workers.channel", &mut workers.channel.0, &mut workers.channel_min, &mut workers.channel_max),
        ("workers.push", &mut workers.push.0, &mut workers.push_min, &mut workers.push_max),
    ]
}

fn priority(source: Option<&Source>) -> u8 {
    match source {
        None | Some(Source::Default) => 0,
        Some(Source::File(_)) => 1,
        Some(Source::Env(_)) => 2,
        Some(Source::Flag(_)) => 3,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, ConfigError, Env, Inputs, load};

    fn load_push(value: &str, env: &[(&str, &str)]) -> Result<Config, ConfigError> {
        let text = format!("workers:\n  push: {value}\n");
        let env = Env::from_pairs(env.iter().copied());
        load(&Inputs { file: Some(("w.yaml", &text)), env, ..Inputs::default() }).map(|loaded| loaded.config)
    }

    fn range(value: &str, env: &[(&str, &str)]) -> (u16, Option<u16>) {
        let workers = load_push(value, env).unwrap().workers;
        (workers.push.0, workers.max(Pool::Push))
    }

    #[test]
    fn range_comes_from_file_and_environment() {
        assert_eq!(range("{min: 2, max: 8}", &[]), (2, Some(8)));
        assert_eq!(range("{max: 8}", &[]), (1, Some(8)));
        assert_eq!(range("{min: 2, max: 2}", &[]), (2, None));
        assert_eq!(range("3", &[]), (3, None));
        assert_eq!(range("3", &[("WK_WORKERS_PUSH_MAX", "6")]), (3, Some(6)));
        assert_eq!(range("{min: 2, max: 8}", &[("WK_WORKERS_PUSH_MIN", "4")]), (4, Some(8)));
        assert_eq!(range("{min: 2, max: 8}", &[("WK_WORKERS_PUSH", "5")]), (5, None));
    }

    #[test]
    fn pool_without_a_setting_gets_a_range_that_suits_the_cores() {
        let sources = KeySources::from([("workers.user".into(), Source::Default)]);
        for (cores, min, max) in [(1, 1, 2), (8, 1, 4), (32, 4, 16), (256, 4, 32)] {
            let mut workers = Workers::default();
            set_defaults(&mut workers, &sources, cores);
            assert_eq!((workers.push.0, workers.max(Pool::Push)), (min, Some(max)));
            assert_eq!((workers.user.0, workers.max(Pool::User)), (1, None));
        }
        assert_eq!(range("1", &[]), (1, None));
        assert!(range("", &[]).1.is_some());
    }

    #[test]
    fn invalid_range_is_refused() {
        for (value, advice) in [
            ("{min: 4, max: 2}", "at least the lower end, 4"),
            ("{min: 1, max: 65}", "0 to 64"),
            ("{min: 1, maximum: 4}", "the keys min and max"),
        ] {
            let problems = load_push(value, &[]).unwrap_err().problems;
            assert!(problems[0].allowed.contains(advice), "{problems:?}");
        }
    }

    #[test]
    fn daemons_get_the_lower_end_as_a_plain_number() {
        let config = load_push("{min: 2, max: 8}", &[]).unwrap();
        assert_eq!(config.to_map()["workers.push"], "2");
        assert_eq!(Config::from_json(&config.to_json()).unwrap().workers, config.workers);
    }
}
