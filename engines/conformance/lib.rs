//! The tests that every storage engine has to pass, and three engines that help to test others.
//!
//! [`suite!`] expands to a `#[test]` for each case, in the crate of the engine under test:
//!
//! ```ignore
//! mod conformance {
//!     // The engine keeps its files in `dir`. The suite calls the closure again to reopen it.
//!     engine_conformance::suite!(|dir: &std::path::Path| crate::Disky::open(dir).unwrap());
//! }
//! mod in_memory {
//!     // The engine has no files, so the cases that reopen or crash it are ignored.
//!     engine_conformance::suite!(|_: &std::path::Path| crate::Memory::new(), persistent: false);
//! }
//! ```
//!
//! If an engine promises that buffered commits survive an orderly drop, add
//! `buffered_survives_drop: true` to test this too.
//!
//! By default, the crash cases kill a writer 15 times and simulate 30 power losses. The cases with
//! random operations, and those with commits during a reclaim, run two or three rounds. To run more
//! rounds, which takes longer:
//!
//! ```text
//! ENGINE_CRASH_ROUNDS=500 cargo test -p 'engine-*' -- kill_keeps power_loss_keeps
//! ENGINE_ROUNDS=50 cargo test -p 'engine-*' -- random_operations during_reclaim cancelled_reclaim
//! ```
//!
//! Set `ENGINE_SEED` to get different crash points and operations.
//!
//! Some options change when an engine writes to disk, such as a small cache or another sync mode.
//! Run the crash cases with those options too, in a module with
//! `suite!(open_so, crash_only: true)`.
//!
//! [`numbered()`] batches and [`check_numbered`] are helpers for an engine's own tests of full
//! disks and corrupt files.
//!
//! [`Model`] is a trivially correct reference engine. [`Mirror`] runs two engines and panics at the
//! first difference. [`Failing`] fails at a chosen commit.

#![forbid(unsafe_code)]

pub mod cases;
pub mod crash;
mod failing;
mod mirror;
mod model;
mod numbered;
pub mod power_loss;
mod seeds;
mod spawn;

pub use engine_powerloss::Rng;
pub use failing::Failing;
pub use mirror::Mirror;
pub use model::Model;
pub use numbered::{check_numbered, numbered, numbered_value};
pub use spawn::undisturbed;

/// Whether this is a quick run of Quorate's own tests, whose runner sets `TEST_SKIPS`. Other
/// projects always run every case.
#[doc(hidden)]
#[track_caller]
pub fn skips_slow_cases() -> bool {
    std::env::var_os("TEST_SKIPS").is_some() && !needs::Need::Slow.is_met()
}

/// Returns an engine's options with these values, and the defaults for all others.
///
/// # Panics
/// If the engine refuses a name or a value.
pub fn options(about: &engine_api::About, given: &[(&str, &str)]) -> engine_api::Options {
    let given = given.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    engine_api::Options::new(about, &given.collect()).expect("the engine takes these options")
}

/// The tests that an engine must pass; see the crate's documentation.
#[macro_export]
macro_rules! suite {
    ($open:expr $(,)?) => {
        $crate::suite!(@memory $open);
        $crate::suite!(@files $open, );
    };
    ($open:expr, buffered_survives_drop: true $(,)?) => {
        $crate::suite!(@memory $open);
        $crate::suite!(@files $open, );

        #[test]
        fn buffered_survives_an_orderly_drop() {
            $crate::cases::buffered_survives_an_orderly_drop($crate::undisturbed($open));
        }
    };
    ($open:expr, persistent: false $(,)?) => {
        $crate::suite!(@memory $open);
        $crate::suite!(@files $open, #[ignore = "this engine keeps nothing on disk"]);
    };
    ($open:expr, crash_only: true $(,)?) => {
        $crate::suite!(@crash $open, );
    };
    (@files $open:expr, $(#[$skip:meta])?) => {
        $crate::suite!(@case $open, durable_survives_reopening $(#[$skip])?);
        $crate::suite!(@case $open, buffered_before_durable_survives_reopening $(#[$skip])?);
        $crate::suite!(@slow $open, random_operations_with_reopening $(#[$skip])?);
        $crate::suite!(@case $open, a_moved_engine_keeps_to_its_own_files $(#[$skip])?);
        $crate::suite!(@case $open, reclaimed_state_survives_reopening $(#[$skip])?);
        $crate::suite!(@slow $open, shrink_comes_close_to_a_copy $(#[$skip])?);
        $crate::suite!(@slow $open, commits_go_on_during_a_shrink $(#[$skip])?);
        $crate::suite!(@slow $open, shrink_waits_for_a_view_and_can_be_cancelled $(#[$skip])?);
        $crate::suite!(@case $open, reclaim_erases_a_small_deleted_value $(#[$skip])?);
        $crate::suite!(@case $open, shrink_erases_if_it_says_so $(#[$skip])?);

        $crate::suite!(@crash $open, $(#[$skip])?);
    };
    (@crash $open:expr, $(#[$skip:meta])?) => {
        #[test]
        $(#[$skip])?
        fn kill_keeps_what_was_acknowledged() {
            if $crate::skips_slow_cases() {
                return;
            }
            $crate::crash::kill_keeps_what_was_acknowledged(
                module_path!(),
                $crate::undisturbed($open),
            );
        }

        #[test]
        $(#[$skip])?
        fn power_loss_keeps_what_was_durable() {
            if $crate::skips_slow_cases() {
                return;
            }
            $crate::power_loss::power_loss_keeps_what_was_durable(
                module_path!(),
                $crate::undisturbed($open),
            );
        }

        #[test]
        $(#[$skip])?
        fn power_loss_during_a_shrink_loses_nothing() {
            if $crate::skips_slow_cases() {
                return;
            }
            $crate::power_loss::power_loss_during_a_shrink_loses_nothing(
                module_path!(),
                $crate::undisturbed($open),
            );
        }

        /// The process that the cases above start.
        #[test]
        #[ignore = "started by the crash cases"]
        fn crash_writer() {
            $crate::crash::writer($open);
        }
    };
    (@memory $open:expr) => {
        $crate::suite!(@case $open, never_written_tables_are_empty);
        $crate::suite!(@case $open, batch_is_visible_whole);
        $crate::suite!(@case $open, later_operations_of_a_batch_win);
        $crate::suite!(@case $open, tables_are_separate);
        $crate::suite!(@case $open, deleting_an_absent_key_changes_nothing);
        $crate::suite!(@case $open, view_ignores_later_commits);
        $crate::suite!(@case $open, view_outlives_many_commits);
        $crate::suite!(@case $open, views_of_several_ages_agree_with_their_moment);
        $crate::suite!(@case $open, threads_see_whole_batches_in_order);
        $crate::suite!(@case $open, scan_follows_byte_order);
        $crate::suite!(@case $open, scan_respects_every_kind_of_bound);
        $crate::suite!(@case $open, scan_stops_when_told);
        $crate::suite!(@case $open, last_is_the_greatest_key);
        $crate::suite!(@case $open, keys_may_hold_any_byte);
        $crate::suite!(@case $open, long_keys_are_kept);
        $crate::suite!(@case $open, empty_values_are_kept);
        $crate::suite!(@case $open, empty_keys_are_refused);
        $crate::suite!(@case $open, large_values_are_kept);
        $crate::suite!(@case $open, large_batches_apply_whole);
        $crate::suite!(@case $open, appends_mix_with_other_writes);
        $crate::suite!(@case $open, empty_batches_commit);
        $crate::suite!(@slow $open, random_operations_match_the_model);
        $crate::suite!(@case $open, sizes_follow_the_content);
        $crate::suite!(@case $open, reclaim_gives_space_back);
        $crate::suite!(@case $open, reclaim_of_an_empty_engine);
        $crate::suite!(@case $open, view_outlives_reclaim);
        $crate::suite!(@slow $open, commits_and_reads_go_on_during_reclaim);
        $crate::suite!(@case $open, cancelled_reclaim_changes_nothing);
    };
    (@slow $open:expr, $name:ident $(#[$skip:meta])?) => {
        #[test]
        $(#[$skip])?
        fn $name() {
            if !$crate::skips_slow_cases() {
                $crate::cases::$name($crate::undisturbed($open));
            }
        }
    };
    (@case $open:expr, $name:ident $(#[$skip:meta])?) => {
        #[test]
        $(#[$skip])?
        fn $name() {
            $crate::cases::$name($crate::undisturbed($open));
        }
    };
}

#[cfg(test)]
mod tests {
    mod model {
        crate::suite!(|_: &std::path::Path| crate::Model::default(), persistent: false);
    }
    mod mirror {
        crate::suite!(
            |_: &std::path::Path| crate::Mirror::new(
                crate::Model::default(),
                crate::Model::default()
            ),
            persistent: false
        );
    }

    /// Tests an engine that declares a small maximum key length.
    mod short_keys {
        use std::path::Path;

        use engine_api::{
            Abilities, About, Batch, Durability, Engine, EngineError, Op, Reclaimed, Space, View,
        };

        use crate::Model;

        const KEY_BYTES_MAX: usize = 511;

        struct Short {
            model: Model,
            about: &'static About,
        }

        impl Short {
            fn open(_: &Path) -> Self {
                let model = Model::default();
                let about = About { key_bytes_max: Some(KEY_BYTES_MAX as u64), ..*model.about() };
                Short { model, about: Box::leak(Box::new(about)) }
            }
        }

        impl Engine for Short {
            fn about(&self) -> &'static About {
                self.about
            }

            fn view(&self) -> Result<Box<dyn View + '_>, EngineError> {
                self.model.view()
            }

            fn commit(&self, batch: &Batch, durability: Durability) -> Result<(), EngineError> {
                for Op::Put { key, .. } | Op::Delete { key, .. } in &batch.ops {
                    assert!(key.len() <= KEY_BYTES_MAX, "a key of {} bytes", key.len());
                }
                self.model.commit(batch, durability)
            }

            fn space(&self) -> Result<Space, EngineError> {
                self.model.space()
            }

            fn reclaim(&self) -> Result<Reclaimed, EngineError> {
                self.model.reclaim()
            }

            fn abilities(&self) -> Abilities<'_> {
                self.model.abilities()
            }
        }

        #[test]
        fn an_engine_gets_no_longer_keys_than_it_names() {
            crate::cases::long_keys_are_kept(Short::open);
        }
    }
}
