//! The program with the engine `slowed`: `sqlite`, with a pause for each view and each row written.
//! The benchmark has to notice that.

use std::path::Path;
use std::process::ExitCode;
use std::thread::sleep;
use std::time::Duration;

use engine_api::{Abilities, About, Batch, Durability, Engine, EngineError, Options};
use engine_api::{Reclaimed, Space, View};

const ABOUT: About = About { name: "slowed", ..quorate_sqlite::ABOUT };
const PAUSE: Duration = Duration::from_millis(2);

struct Slowed(quorate_sqlite::Sqlite);

fn open(dir: &Path, options: &Options) -> Result<Slowed, EngineError> {
    quorate_sqlite::Sqlite::open(dir, options).map(Slowed)
}

impl Engine for Slowed {
    fn about(&self) -> &'static About {
        &ABOUT
    }

    fn view(&self) -> Result<Box<dyn View + '_>, EngineError> {
        sleep(PAUSE);
        self.0.view()
    }

    fn commit(&self, batch: &Batch, durability: Durability) -> Result<(), EngineError> {
        sleep(PAUSE * batch.len() as u32);
        self.0.commit(batch, durability)
    }

    fn space(&self) -> Result<Space, EngineError> {
        self.0.space()
    }

    fn reclaim(&self) -> Result<Reclaimed, EngineError> {
        self.0.reclaim()
    }

    fn abilities(&self) -> Abilities<'_> {
        self.0.abilities()
    }
}

fn main() -> ExitCode {
    quorate::engines::add(&quorate_sqlite::ABOUT, quorate_sqlite::Sqlite::open);
    quorate::engines::add(&ABOUT, open);
    // SAFETY: no thread has started, and no file is open.
    unsafe { quorate::main() }
}
