//! Pins the public items of `engine-api`, `engine-conformance` and `quorate::engines`.

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use engine_api::{
    About, Batch, Compression, Durability, Engine, EngineError, InPlace, Op, OptionError,
    OptionKind, OptionSpec, Options, Reclaim, Reclaimed, Survives, Table, ValueFile, View,
};
use engine_conformance::{Model, Rng, cases, crash, power_loss};
use quorate::engines::{self, BuiltIn, Estimator, Home, Overhead};

use super::pin::*;

type Open = fn(&Path) -> Model;
type Pace = dyn FnMut(u64) -> ControlFlow<()>;

structs! {
    About { name: &'static str, summary: &'static str, buffered_survives: Survives, durable_survives: Survives,
        reclaim: Reclaim, key_bytes_max: Option<u64>, value_bytes_max: Option<u64>, memory: &'static str,
        files: &'static str, options: &'static [OptionSpec] }
    OptionSpec { name: &'static str, kind: OptionKind, default: &'static str, help: &'static str }
    Batch { ops: Vec<Op> }
    Reclaimed { before: u64, after: u64 }
    ValueFile { value_bytes_min: usize, free_bytes: u64, other_free_bytes: u64 }
    Overhead { paged_bytes_max: u64, slack_bytes_max: u64 }
    Home { dir: PathBuf, file: Option<&'static str> }
}

fields! {
    BuiltIn { about: &'static About }
    Compression { is_on: bool, saved_bytes: u64, rewrite_bytes: u64, dictionaries: usize }
    InPlace { free_bytes: u64, erases: bool }
}

enums! {
    Survives { Nothing, OrderlyEnd, Kill, PowerLoss }
    Reclaim { Online, Needless, Never }
    OptionKind { Number { min: u64, max: u64, unit: &'static str }, Flag, Choice(&'static [&'static str]) }
    OptionError { Unknown { engine: &'static str, name: String, valid: String }, Value { engine: &'static str,
        name: &'static str, value: String, rule: String } }
    Table { Key, Meta, Lease, Alarm, Cluster, Members, MembersRemoved, Auth, AuthUsers, AuthRoles }
    Op { Put { table: Table, key: Bytes, value: Bytes }, Delete { table: Table, key: Bytes } }
    Durability { Buffered, Durable }
}

variants! {
    EngineError { Io { what: String, source: io::Error }, Corrupt { at: String, what: String }, Cancelled,
        Poisoned(String), Unusable(String) }
}

constants! {
    Table::ALL: [Table; 10];
    Overhead::DEFAULT: Overhead;
    engines::DEFAULT: &BuiltIn;
    engines::ALL: &[&BuiltIn];
}

functions! {
    Options::new(&About, &BTreeMap<String, String>) -> Result<Options, OptionError>;
    Options::defaults(&About) -> Options;
    Options::alone(Options) -> Options;
    Options::is_alone(&Options) -> bool;
    Options::number(&Options, &str) -> u64;
    Options::flag(&Options, &str) -> bool;
    Options::word(&Options, &str) -> &str;
    engine_api::is_empty_range(Bound<&[u8]>, Bound<&[u8]>) -> bool;
    Table::name(Table) -> &'static str;
    Op::len(&Op) -> usize;
    Op::is_empty(&Op) -> bool;
    Batch::put(&mut Batch, Table, Bytes, Bytes);
    Batch::delete(&mut Batch, Table, Bytes);
    Batch::is_empty(&Batch) -> bool;
    Batch::len(&Batch) -> usize;
    Batch::refuse_empty_keys(&Batch) -> Result<(), EngineError>;
    cases::never_written_tables_are_empty(Open);
    cases::batch_is_visible_whole(Open);
    cases::later_operations_of_a_batch_win(Open);
    cases::tables_are_separate(Open);
    cases::deleting_an_absent_key_changes_nothing(Open);
    cases::view_ignores_later_commits(Open);
    cases::view_outlives_many_commits(Open);
    cases::views_of_several_ages_agree_with_their_moment(Open);
    cases::threads_see_whole_batches_in_order(Open);
    cases::large_batches_apply_whole(Open);
    cases::empty_batches_commit(Open);
    cases::durable_survives_reopening(Open);
    cases::buffered_before_durable_survives_reopening(Open);
    cases::buffered_survives_an_orderly_drop(Open);
    cases::only_the_owner_may_use_the_files(Open);
    cases::the_row_files_have_the_rows(Open);
    cases::second_opening_is_refused_also_after_reclaim(fn(&Path) -> Result<Model, EngineError>);
    cases::random_operations_match_the_model(Open);
    cases::random_operations_with_reopening(Open);
    cases::sizes_follow_the_content(Open);
    cases::reclaim_gives_space_back(Open);
    cases::reclaim_of_an_empty_engine(Open);
    cases::view_outlives_reclaim(Open);
    cases::reclaimed_state_survives_reopening(Open);
    cases::commits_and_reads_go_on_during_reclaim(Open);
    cases::reclaim_keeps_to_its_rate(Open);
    cases::cancelled_reclaim_changes_nothing(Open);
    cases::scan_follows_byte_order(Open);
    cases::scan_respects_every_kind_of_bound(Open);
    cases::scan_stops_when_told(Open);
    cases::last_is_the_greatest_key(Open);
    cases::keys_may_hold_any_byte(Open);
    cases::long_keys_are_kept(Open);
    cases::empty_values_are_kept(Open);
    cases::empty_keys_are_refused(Open);
    cases::large_values_are_kept(Open);
    cases::appends_mix_with_other_writes(Open);
    cases::shrink_comes_close_to_a_copy(Open);
    cases::commits_go_on_during_a_shrink(Open);
    cases::shrink_waits_for_a_view_and_can_be_cancelled(Open);
    cases::shrink_erases_if_it_says_so(Open);
    crash::writer(Open);
    crash::kill_keeps_what_was_acknowledged(&str, Open);
    power_loss::power_loss_keeps_what_was_durable(&str, Open);
    power_loss::power_loss_during_a_shrink_loses_nothing(&str, Open);
    engine_conformance::numbered(u64) -> Batch;
    engine_conformance::numbered_value(u64) -> Vec<u8>;
    engine_conformance::check_numbered(&dyn Engine, &str) -> u64;
    Rng::new(u64) -> Rng;
    Rng::next_u64(&mut Rng) -> u64;
    Rng::below(&mut Rng, u64) -> u64;
    Rng::one_in(&mut Rng, u64) -> bool;
    Rng::bytes(&mut Rng, usize) -> Vec<u8>;
    Home::own(PathBuf) -> Home;
    Home::path(&Home) -> PathBuf;
    Home::paths(&Home) -> Vec<PathBuf>;
    Home::exists(&Home) -> io::Result<bool>;
    Home::installing(&Home) -> PathBuf;
    Home::replaced(&Home) -> PathBuf;
    engines::find(&str) -> Option<&'static BuiltIn>;
    engines::etcds() -> Option<&'static BuiltIn>;
    engines::present(&Path) -> io::Result<Vec<&'static BuiltIn>>;
    engines::names() -> String;
    BuiltIn::name(&BuiltIn) -> &'static str;
    BuiltIn::dir(&BuiltIn, &Path) -> Option<PathBuf>;
    BuiltIn::home(&BuiltIn, &Path) -> Option<Home>;
    BuiltIn::home_in(&BuiltIn, &Path) -> Option<Home>;
    BuiltIn::options_within(&BuiltIn, &BTreeMap<String, String>, u64) -> Result<Options, OptionError>;
    BuiltIn::memory_bytes(&BuiltIn, &Options) -> u64;
    BuiltIn::open(&BuiltIn, &Path, &Options) -> Result<Arc<dyn Engine>, EngineError>;
    engines::list::run(&[String]) -> ExitCode;
    engines::list::markdown() -> String;
    Engine::others_read(&Model) -> bool;
    Engine::row_files(&Model) -> Vec<PathBuf>;
    Engine::size_after_reclaim(&Model) -> Result<u64, EngineError>;
    Engine::reclaim_room(&Model) -> Option<u64>;
    Engine::value_file(&Model) -> Option<ValueFile>;
    Engine::compression(&Model) -> Option<Compression>;
    Engine::in_place(&Model) -> Option<InPlace>;
    Engine::shrink(&Model, bool) -> Result<Reclaimed, EngineError>;
    View::length_hint(&Arc<dyn View>, Table, &[u8]) -> Result<Option<usize>, EngineError>;
    Compression::extra_reclaim_bytes(Compression) -> u64;
    InPlace::new(u64, bool) -> InPlace;
    BuiltIn::overhead(&BuiltIn) -> Overhead;
    BuiltIn::can_compress(&BuiltIn) -> bool;
    BuiltIn::compresses_new(&BuiltIn, &Options) -> bool;
    Engine::has_checksums(&Model) -> bool;
    Engine::add_checksums(&Model, u64) -> Result<ControlFlow<()>, EngineError>;
    Engine::scrub(&Model, &mut Pace) -> Result<(), EngineError>;
    Engine::scrub_files(&Model, &mut Pace) -> Result<ControlFlow<()>, EngineError>;
    engine_api::scan_in_slices(&Model, &mut Pace) -> Result<(), EngineError>;
}

implements! {
    [Clone + Debug + Default + Eq + Send + Sync]: Batch;
    [Clone + Debug + Eq + Send + Sync]: Options, Op, Home;
    [Clone + Debug + Send + Sync]: Rng;
    [Clone + Eq + Send + Sync + std::error::Error]: OptionError;
    [Copy + Debug + Display + Eq + Send + Sync]: Reclaim, OptionKind;
    [Copy + Debug + Display + Hash + Ord + Send + Sync]: Survives, Table;
    [Copy + Debug + Eq + Send + Sync]: Durability, Reclaimed, ValueFile;
    [Copy + Debug + Default + Eq + Send + Sync]: Compression, InPlace;
    [Send]: Estimator, Overhead;
    [Copy + Debug + Send + Sync]: About, OptionSpec;
    [Debug + Default + Engine + Send + Sync]: Model;
    [Debug + Eq + Send + Sync]: BuiltIn;
    [Send + Sync + std::error::Error]: EngineError;
    [View]: Arc<dyn View>;
}
