//! A replicated SQLite database, which may be larger than memory. Each line of the input is one transaction.
//!
//! ```sh
//! cargo run -p quorate-tokio --example sqlite -- data-1 127.0.0.1:7501 127.0.0.1:750{1,2,3}
//! quorate init --connect 127.0.0.1:7501  # once, for one node
//! ```
//!
//! The arguments are the directory and the address of this node, and the addresses of the cluster. `.status`
//! shows the members.
//!
//! This file stores the database. [`sandbox`] makes any SQL do the same on all nodes.

#[path = "sqlite/sandbox.rs"]
mod sandbox;

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, SystemTime};

use quorate_tokio::{CommandIndex, EntryMeta, Replica, StateError, StateMachine, StateWriter};
use rusqlite::{Connection, ErrorCode};
use sandbox::{Effect, Limit, Sandbox};
use tokio::io::{AsyncBufReadExt, BufReader};

/// A line that takes longer on the node that receives it does not get into the log.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(3);
/// SQLite recurses without a limit through a chain of views or common tables. A stack takes memory only as it
/// is used.
const STACK_BYTES: usize = 1 << 30;
/// The header of the file has two numbers for applications, which no statement can reach. Each gets this many
/// bits of the applied index.
const HALF: u64 = 1 << 31;

struct Database {
    connection: Mutex<Connection>,
    sandbox: Sandbox,
    file: PathBuf,
    applied: CommandIndex,
}

impl StateMachine for Database {
    const IS_DURABLE: bool = true;

    /// The statements of a transaction.
    type Command = String;
    /// The number of rows that they have changed, or why they have had no effect.
    type Reply = Result<u64, String>;

    fn open(directory: &Path) -> Result<Self, StateError> {
        let file = directory.join("sqlite.db");
        let mut connection = Connection::open(&file)?;
        // Commits need no sync of their own: the log of the cluster has their commands.
        connection.execute_batch(
            "PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; PRAGMA journal_size_limit = 64000000;",
        )?;
        let applied = CommandIndex::new(read_applied(&connection)?);
        Ok(Self {
            sandbox: Sandbox::new(&mut connection)?,
            connection: Mutex::new(connection),
            file,
            applied,
        })
    }

    fn applied(&self) -> CommandIndex {
        self.applied
    }

    /// Each command commits by itself. So a deferred constraint or a rollback concerns no other one, and it
    /// does not matter where a node ends its batches. The price: a crash before `commit` loses this node's
    /// copy of a reply that a client may ask for again.
    fn apply(&mut self, entry: EntryMeta, sql: &String) -> Result<Self::Reply, StateError> {
        let (seed, now) = (entry.index.get(), entry.wall_time.as_unix());
        self.transaction(|connection| {
            let effect = self.sandbox.run(connection, sql, seed, now, Limit::Steps)?;
            commit_at(connection, entry.index)?;
            Ok(effect.changes)
        })
    }

    fn commit(&mut self, applied: CommandIndex) -> Result<(), StateError> {
        if read_applied(&self.connection())? != applied.get() {
            self.transaction(|connection| commit_at(connection, applied))??;
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<(), StateError> {
        // Windows syncs only a file that is open for writing.
        Ok(File::options().write(true).open(self.file.with_extension("db-wal"))?.sync_all()?)
    }

    /// After a checkpoint, the main file has everything. An open reader keeps later changes out of it.
    fn snapshot(&mut self, _: u8) -> Result<StateWriter, StateError> {
        if self.connection().query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get(0))? {
            return Err("an earlier snapshot is still being read".into());
        }
        let (reader, mut file) = (Connection::open(&self.file)?, File::open(&self.file)?);
        reader.execute_batch("BEGIN")?;
        read_applied(&reader)?;
        Ok(Box::new(move |to| {
            io::copy(&mut file, to)?;
            Ok(reader.execute_batch("COMMIT")?)
        }))
    }

    fn restore(directory: &Path, _: u8, from: &mut dyn Read) -> Result<Self, StateError> {
        let mut file = File::create(directory.join("sqlite.db"))?;
        // One sync at the end would hold up the log of this node, which shares the disk.
        while io::copy(&mut from.take(16 << 20), &mut file)? > 0 {
            file.sync_data()?;
        }
        Self::open(directory)
    }
}

impl Database {
    /// Runs statements on this node alone, and undoes them. That answers a query. It also keeps a command out
    /// of the log if it would take all the time, memory or disk of each node.
    fn rehearse(&self, sql: &str) -> Result<Result<Effect, String>, StateError> {
        let now = SystemTime::UNIX_EPOCH.elapsed()?;
        self.transaction(|connection| {
            self.sandbox.run(connection, sql, now.as_nanos() as u64, now, Limit::Time(STATEMENT_TIMEOUT))
        })
    }

    /// Undoes `work` unless it commits. The inner error is the same on all nodes. The outer one, such as a
    /// full or damaged disk, concerns this node alone, and must not become a reply.
    fn transaction<T: Send>(
        &self,
        work: impl FnOnce(&mut Connection) -> rusqlite::Result<T> + Send,
    ) -> Result<Result<T, String>, StateError> {
        use ErrorCode::{
            AuthorizationForStatementDenied, ConstraintViolation, TooBig, TypeMismatch, Unknown,
        };
        self.connection().execute_batch("BEGIN")?;
        let result = thread::scope(|scope| {
            let deep = thread::Builder::new().stack_size(STACK_BYTES);
            deep.spawn_scoped(scope, || work(&mut self.connection()))
                .map(|it| it.join().expect("no work panics"))
        });
        if !self.connection().is_autocommit() {
            self.connection().execute_batch("ROLLBACK")?;
        }
        let result = result?;
        match result.as_ref().err().and_then(rusqlite::Error::sqlite_error_code) {
            None
            | Some(Unknown | ConstraintViolation | TypeMismatch | TooBig)
            | Some(AuthorizationForStatementDenied) => Ok(result.map_err(|error| error.to_string())),
            Some(_) => Ok(Ok(result?)),
        }
    }

    fn connection(&self) -> MutexGuard<'_, Connection> {
        self.connection.lock().expect("no work panics")
    }
}

fn commit_at(connection: &Connection, applied: CommandIndex) -> rusqlite::Result<()> {
    connection.pragma_update(None, "application_id", applied.get() / HALF)?;
    connection.pragma_update(None, "user_version", applied.get() % HALF)?;
    connection.execute_batch("COMMIT")
}

fn read_applied(connection: &Connection) -> rusqlite::Result<u64> {
    let read = |name| connection.pragma_query_value(None, name, |row| row.get::<_, u64>(0));
    Ok(read("application_id")? * HALF + read("user_version")?)
}

async fn answer(database: &Replica<Database>, line: String) -> Result<String, StateError> {
    if line == ".status" {
        let term = database.node().inspect(|log| log.status().term).await?;
        return Ok(format!("{}term {}", database.status(), term.get()));
    }
    let sql = line.clone();
    Ok(match database.read(move |database| database.rehearse(&sql)).await?? {
        Ok(effect) if effect.is_write => format!("{:?}", database.command(line).await?),
        query => format!("{:?}", query.map(|effect| effect.rows)),
    })
}

#[tokio::main]
async fn main() -> Result<(), StateError> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [data, address, nodes @ ..] = &arguments[..] else {
        return Err("usage: sqlite DIRECTORY OWN_ADDRESS ADDRESS...".into());
    };
    let database = Replica::<Database>::at(address, data).cluster(nodes).start().await?;
    database.ready().await?;
    println!("ready");
    let mut lines = BufReader::new(tokio::io::stdin()).split(b'\n');
    while let Some(line) = lines.next_segment().await? {
        let reply = answer(&database, String::from_utf8_lossy(&line).trim().into()).await;
        println!("{}", reply.unwrap_or_else(|error| format!("error: {error}")));
    }
    Ok(database.shutdown().await?)
}
