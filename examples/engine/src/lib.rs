//! A storage engine on SQLite, in its WAL mode. One connection writes, and each view is a read
//! transaction on another.

use std::fs::{self, File};
use std::io;
use std::ops::{Bound, ControlFlow};
use std::path::{Path, PathBuf};
use std::sync::{Condvar, Mutex, OnceLock};

use bytes::Bytes;
use engine_api::{Abilities, About, Batch, Durability, Engine, EngineError, Op, Options};
use engine_api::{Reclaim, Reclaimed, Space, Survives, Table, View};
use rusqlite::{Connection, ErrorCode, OptionalExtension, Row, params_from_iter};

pub const ABOUT: About = About {
    name: "sqlite",
    summary: "SQLite; an example of an engine in another crate",
    buffered_survives: Survives::PowerLoss,
    durable_survives: Survives::PowerLoss,
    reclaim: Reclaim::Online,
    key_bytes_max: None,
    value_bytes_max: None,
    memory: "2 MiB for each concurrent reader",
    files: "a database and its own log",
    options: &[],
};

/// The number of views that can be open at once. Their connections are opened in advance, because
/// a member moves the directory of an open engine.
const READERS: usize = 64;

type Result<T> = std::result::Result<T, EngineError>;

pub struct Sqlite {
    path: PathBuf,
    readers: Mutex<Vec<Connection>>,
    has_reader: Condvar,
    writer: Mutex<Connection>,
    /// Why a commit has failed. No later one may succeed, or a batch in the middle would be lost.
    failure: OnceLock<String>,
}

impl Sqlite {
    pub fn open(dir: &Path, _: &Options) -> Result<Sqlite> {
        let path = dir.join("db.sqlite");
        let io = |source| EngineError::Io { what: format!("create {}", dir.display()), source };
        fs::create_dir_all(dir).map_err(io)?;
        let create = || {
            let writer = Connection::open(&path)?;
            // Every commit is synced. Deleted values are overwritten, because they may be secrets.
            writer.execute_batch(
                "PRAGMA auto_vacuum = INCREMENTAL; PRAGMA journal_mode = WAL;
                 PRAGMA synchronous = FULL; PRAGMA secure_delete = ON",
            )?;
            for table in Table::ALL {
                let columns = "(k BLOB PRIMARY KEY, v BLOB NOT NULL)";
                writer.execute_batch(&format!("CREATE TABLE IF NOT EXISTS {table} {columns}"))?;
            }
            let reader = |_| Connection::open(&path).and_then(|it| pin(&it).map(|()| it));
            Ok((writer, (0..READERS).map(reader).collect::<rusqlite::Result<Vec<_>>>()?))
        };
        let (writer, readers) = create().map_err(|error| failed(&path, error))?;
        // The new names have to survive a power loss too.
        for dir in [dir, &dir.join("..")] {
            File::open(dir).and_then(|dir| dir.sync_all()).map_err(io)?;
        }
        Ok(Sqlite {
            path,
            readers: readers.into(),
            has_reader: Condvar::new(),
            writer: writer.into(),
            failure: OnceLock::new(),
        })
    }

    fn check(&self) -> Result<()> {
        self.failure.get().map_or(Ok(()), |why| Err(EngineError::Poisoned(why.clone())))
    }

    fn write<T>(&self, work: impl FnOnce(&mut Connection) -> rusqlite::Result<T>) -> Result<T> {
        let mut writer = self.writer.lock().expect("a panic ends the member");
        self.check()?;
        work(&mut writer).map_err(|error| failed(&self.path, error))
    }

    fn snapshot(&self) -> Result<Snapshot<'_>> {
        self.check()?;
        let idle =
            self.readers.lock().and_then(|it| self.has_reader.wait_while(it, |it| it.is_empty()));
        let snapshot =
            Snapshot { engine: self, reader: { idle.expect("a panic ends the member") }.pop() };
        snapshot
            .read(|reader| reader.prepare_cached("BEGIN")?.execute([]).and_then(|_| pin(reader)))?;
        Ok(snapshot)
    }
}

/// Only with its first read does a connection open its files, and a transaction get its snapshot.
fn pin(reader: &Connection) -> rusqlite::Result<()> {
    pragma(reader, "schema_version").map(drop)
}

/// A member repairs itself after `Corrupt`, and tells a full disk by the kind of the error.
fn failed(path: &Path, error: rusqlite::Error) -> EngineError {
    let at = path.display().to_string();
    let kind = match error.sqlite_error_code() {
        Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase) | None => {
            return EngineError::Corrupt { at, what: error.to_string() };
        }
        Some(ErrorCode::DiskFull) => io::ErrorKind::StorageFull,
        Some(_) => io::ErrorKind::Other,
    };
    EngineError::Io { what: format!("use {at}"), source: io::Error::new(kind, error) }
}

fn pragma(connection: &Connection, name: &str) -> rusqlite::Result<u64> {
    let mut statement = connection.prepare_cached(&format!("PRAGMA {name}"))?;
    statement.query_row([], |row| row.get(0)).map(i64::cast_unsigned)
}

impl Engine for Sqlite {
    fn about(&self) -> &'static About {
        &ABOUT
    }

    fn view(&self) -> Result<Box<dyn View + '_>> {
        Ok(Box::new(self.snapshot()?))
    }

    fn commit(&self, batch: &Batch, _: Durability) -> Result<()> {
        batch.refuse_empty_keys()?;
        self.write(|writer| {
            let transaction = writer.transaction()?;
            for op in &batch.ops {
                match op {
                    Op::Put { table, key, value } => transaction
                        .prepare_cached(&format!("REPLACE INTO {table} VALUES (?, ?)"))?
                        .execute([&key[..], value])?,
                    Op::Delete { table, key } => transaction
                        .prepare_cached(&format!("DELETE FROM {table} WHERE k = ?"))?
                        .execute([&key[..]])?,
                };
            }
            transaction.commit()
        })
        .inspect_err(|error| _ = self.failure.set(error.to_string()))
    }

    /// SQLite's log does not count. It is emptied again and again, at about 4 MiB.
    fn space(&self) -> Result<Space> {
        self.snapshot()?.read(|reader| {
            let (page, pages) = (pragma(reader, "page_size")?, pragma(reader, "page_count")?);
            Ok(Space::new(page * pages, page * (pages - pragma(reader, "freelist_count")?)))
        })
    }

    /// Cuts the free pages off in steps, between which commits go on.
    fn reclaim(&self) -> Result<Reclaimed> {
        let Space { size: before, in_use, .. } = self.space()?;
        for _ in 0..(before - in_use).div_ceil(1 << 20) {
            self.write(|writer| writer.pragma(None, "incremental_vacuum", 256, |_| Ok(())))?;
        }
        // This empties the log, unless a view still needs it.
        self.write(|writer| {
            writer.busy_timeout(std::time::Duration::from_millis(100))?;
            writer.pragma(None, "wal_checkpoint", "TRUNCATE", |_| Ok(()))
        })?;
        Ok(Reclaimed { before, after: self.space()?.size })
    }

    fn abilities(&self) -> Abilities<'_> {
        Abilities::default()
    }
}

struct Snapshot<'a> {
    engine: &'a Sqlite,
    /// `None` only during the drop.
    reader: Option<Connection>,
}

impl Snapshot<'_> {
    fn read<T>(&self, work: impl FnOnce(&Connection) -> rusqlite::Result<T>) -> Result<T> {
        let reader = self.reader.as_ref().expect("it is not dropped yet");
        work(reader).map_err(|error| failed(&self.engine.path, error))
    }
}

impl Drop for Snapshot<'_> {
    fn drop(&mut self) {
        // This fails if an error has ended the transaction already.
        self.read(|reader| reader.execute_batch("ROLLBACK")).ok();
        self.engine.readers.lock().expect("a panic ends the member").extend(self.reader.take());
        self.engine.has_reader.notify_one();
    }
}

fn column(row: &Row<'_>, index: usize) -> rusqlite::Result<Bytes> {
    row.get::<_, Vec<u8>>(index).map(Bytes::from)
}

impl View for Snapshot<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        let sql = format!("SELECT v FROM {table} WHERE k = ?");
        self.read(|it| it.prepare_cached(&sql)?.query_row([key], |row| column(row, 0)).optional())
    }

    fn scan(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<()> {
        let (mut conditions, mut keys) = (String::new(), Vec::new());
        for (bound, sign) in [(from, '>'), (to, '<')] {
            let (Bound::Included(key) | Bound::Excluded(key)) = bound else { continue };
            let equal = if matches!(bound, Bound::Included(_)) { "=" } else { "" };
            conditions += &format!(" AND k {sign}{equal} ?");
            keys.push(key);
        }
        let sql = format!("SELECT k, v FROM {table} WHERE true{conditions} ORDER BY k");
        self.read(|reader| {
            let mut statement = reader.prepare_cached(&sql)?;
            let mut rows = statement.query(params_from_iter(keys))?;
            while let Some(row) = rows.next()?
                && visit(row.get_ref(0)?.as_blob()?, row.get_ref(1)?.as_blob()?).is_continue()
            {
            }
            Ok(())
        })
    }

    fn last(&self, table: Table) -> Result<Option<(Bytes, Bytes)>> {
        let sql = format!("SELECT k, v FROM {table} ORDER BY k DESC LIMIT 1");
        let pair = |row: &Row<'_>| Ok((column(row, 0)?, column(row, 1)?));
        self.read(|it| it.prepare_cached(&sql)?.query_row([], pair).optional())
    }
}
