//! Implements and tests a storage engine with the public API, as an external program would.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::path::Path;

use bytes::Bytes;
use engine_api::{
    About, Batch, Durability, Engine, EngineError, Op, OptionError, OptionKind, OptionSpec,
    Options, Reclaim, Reclaimed, Survives, Table, View, is_empty_range,
};
use engine_conformance::{
    Failing, Mirror, Model, Rng, check_numbered, numbered, numbered_value, undisturbed,
};

static ABOUT: About = About {
    name: "own",
    summary: "an engine of another program",
    buffered_survives: Survives::Nothing,
    durable_survives: Survives::Nothing,
    reclaim: Reclaim::Needless,
    key_bytes_max: None,
    value_bytes_max: Some(1 << 30),
    memory: "everything",
    files: "none",
    options: &[
        OptionSpec {
            name: "pages",
            kind: OptionKind::Number { min: 1, max: 9, unit: "pages" },
            default: "3",
            help: "how many",
        },
        OptionSpec { name: "sync", kind: OptionKind::Flag, default: "true", help: "whether" },
        OptionSpec {
            name: "form",
            kind: OptionKind::Choice(&["plain", "packed"]),
            default: "plain",
            help: "which",
        },
    ],
};

/// Keeps its data in a [`Model`].
#[derive(Default)]
struct Own(Model);

/// Passes each question on.
struct OwnView<'a>(Box<dyn View + 'a>);

impl Engine for Own {
    fn about(&self) -> &'static About {
        &ABOUT
    }

    fn view(&self) -> Result<Box<dyn View + '_>, EngineError> {
        Ok(Box::new(OwnView(self.0.view()?)))
    }

    fn commit(&self, batch: &Batch, durability: Durability) -> Result<(), EngineError> {
        batch.refuse_empty_keys()?;
        self.0.commit(batch, durability)
    }

    fn size(&self) -> Result<u64, EngineError> {
        self.0.size()
    }

    fn size_in_use(&self) -> Result<u64, EngineError> {
        self.0.size_in_use()
    }

    fn reclaim(&self) -> Result<Reclaimed, EngineError> {
        let Reclaimed { before, after } = self.0.reclaim()?;
        Ok(Reclaimed { before, after })
    }
}

impl View for OwnView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.0.get(table, key)
    }

    fn scan(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        if is_empty_range(from, to) {
            return Ok(());
        }
        self.0.scan(table, from, to, visit)
    }

    fn last(&self, table: Table) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        self.0.last(table)
    }
}

/// Every form of the suite. It is only compiled, because the engines' own tests run it.
#[allow(dead_code, unnameable_test_items)]
fn suites() {
    mod in_memory {
        engine_conformance::suite!(|_: &std::path::Path| super::Own::default(), persistent: false);
    }
    mod on_disk {
        engine_conformance::suite!(|_: &std::path::Path| super::Own::default());
    }
    mod on_disk_after_a_drop {
        engine_conformance::suite!(
            |_: &std::path::Path| super::Own::default(),
            buffered_survives_drop: true
        );
    }
    mod with_other_options {
        engine_conformance::suite!(|_: &std::path::Path| super::Own::default(), crash_only: true);
    }
}

#[test]
fn an_engine_is_written_against_the_trait() {
    let engine: Box<dyn Engine> = Box::new(Mirror::new(Own::default(), Model::default()));
    let mut batch = Batch::default();
    batch.put(Table::Key, "a", "1");
    batch.delete(Table::Key, "b");
    assert_eq!((batch.len(), batch.is_empty()), (2, false));
    let put = Op::Put { table: Table::Key, key: "a".into(), value: "1".into() };
    assert_eq!(batch.ops[0], put);
    assert_eq!((put.len(), put.is_empty()), (2, false));
    engine.commit(&batch, Durability::Buffered).expect("the model takes it");
    let view = engine.view().expect("the model shows it");
    assert_eq!(view.get(Table::Key, b"a").expect("read").as_deref(), Some(&b"1"[..]));
    assert_eq!(view.last(Table::ALL[0]).expect("read"), None);
    assert_eq!(Table::Key.name(), "key");
    drop(view);
    assert!(engine.size().expect("known") >= engine.size_in_use().expect("known"));
    engine.cancel_reclaim();
    engine.reclaim_alone().expect("nothing to do");
    assert_eq!(engine.name(), "own");
}

#[test]
fn an_engine_is_tested_with_the_tools_of_the_suite() {
    let failing = Failing::new(undisturbed(|_: &Path| Own::default())(Path::new("")), 3);
    for n in 1..=2 {
        failing.commit(&numbered(n), Durability::Durable).expect("it fails later");
    }
    let failed = failing.commit(&numbered(3), Durability::Durable);
    assert!(matches!(failed, Err(EngineError::Io { .. })));
    assert!(matches!(failing.view().err(), Some(EngineError::Poisoned(_))));
    assert_eq!(check_numbered(&failing.into_inner(), "after a failure"), 2);
    assert_ne!(numbered_value(1), numbered_value(2));
    engine_conformance::cases::batch_is_visible_whole(|_: &Path| Own::default());
    assert!(Rng::new(7).below(3) < 3);
}

#[test]
fn options_have_bounds() {
    let given = |name: &str, value: &str| BTreeMap::from([(name.to_owned(), value.to_owned())]);
    let options = Options::new(&ABOUT, &given("pages", "5")).expect("within its bounds");
    assert_eq!((options.number("pages"), options.flag("sync")), (5, true));
    assert_eq!(Options::defaults(&ABOUT).word("form"), "plain");
    let unknown = Options::new(&ABOUT, &given("page", "5"));
    assert!(matches!(unknown, Err(OptionError::Unknown { engine: "own", .. })));
    let beyond = Options::new(&ABOUT, &given("pages", "10"));
    assert!(matches!(beyond, Err(OptionError::Value { name: "pages", .. })));
}
