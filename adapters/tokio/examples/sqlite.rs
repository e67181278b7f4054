//! A replicated SQLite database, which may be larger than memory. Each line of the input is one statement.
//!
//! ```sh
//! cargo run -p quorate-tokio --example sqlite -- data-1 127.0.0.1:7501 127.0.0.1:7501 127.0.0.1:7502 127.0.0.1:7503
//! ```
//!
//! The arguments are the directory and the address of this node, and the addresses of the cluster. `.status`
//! shows the members.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use quorate::{EntryMeta, Index};
use quorate_tokio::{Replica, StateError, StateMachine, StateWriter};
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::types::Value;
use rusqlite::{Connection, ErrorCode};
use tokio::io::{AsyncBufReadExt, BufReader};

/// The results of these differ between nodes.
const LOCAL_FUNCTIONS: [&str; 15] = [
    "random",
    "randomblob",
    "date",
    "time",
    "datetime",
    "julianday",
    "unixepoch",
    "strftime",
    "timediff",
    "current_date",
    "current_time",
    "current_timestamp",
    "changes",
    "total_changes",
    "last_insert_rowid",
];

struct Database {
    connection: Connection,
    file: PathBuf,
    applied: Index,
}

impl StateMachine for Database {
    const IS_DURABLE: bool = true;

    /// A statement.
    type Command = String;
    /// The number of rows that it has changed, or why it is not valid.
    type Reply = Result<usize, String>;

    fn open(directory: &Path) -> Result<Self, StateError> {
        let file = directory.join("sqlite.db");
        let connection = Connection::open(&file)?;
        // Commits need no sync of their own: the log of the cluster has their commands.
        connection.execute_batch(
            "PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL;
             CREATE TABLE IF NOT EXISTS quorate_applied AS SELECT 0 AS last;",
        )?;
        let applied = connection.query_row("SELECT last FROM quorate_applied", [], |row| row.get(0))?;
        Ok(Self { connection, file, applied: Index::new(applied) })
    }

    fn applied(&self) -> Index {
        self.applied
    }

    fn apply(&mut self, _: EntryMeta, sql: &String) -> Result<Self::Reply, StateError> {
        // All statements up to the next commit share a transaction, which none may end.
        if sql.to_lowercase().contains("rollback") {
            return Ok(Err("ROLLBACK is not supported".into()));
        }
        self.begin()?;
        self.connection.authorizer(Some(authorize));
        let executed = self.connection.execute(sql, []);
        self.connection.authorizer(None::<fn(AuthContext<'_>) -> Authorization>);
        use ErrorCode::{
            AuthorizationForStatementDenied, ConstraintViolation, TooBig, TypeMismatch, Unknown,
        };
        match executed.as_ref().map_err(rusqlite::Error::sqlite_error_code) {
            Ok(_)
            | Err(
                None
                | Some(Unknown | ConstraintViolation | TypeMismatch | TooBig | AuthorizationForStatementDenied),
            ) => Ok(executed.map_err(|error| error.to_string())),
            // A full or damaged disk concerns this node alone.
            Err(Some(_)) => Ok(Ok(executed?)),
        }
    }

    fn commit(&mut self, applied: Index) -> Result<(), StateError> {
        self.begin()?;
        self.connection.execute("UPDATE quorate_applied SET last = ?", [applied.get()])?;
        Ok(self.connection.execute_batch("COMMIT")?)
    }

    fn sync(&mut self) -> Result<(), StateError> {
        // Windows syncs only a file that is open for writing.
        Ok(File::options().write(true).open(self.file.with_extension("db-wal"))?.sync_all()?)
    }

    /// After a checkpoint, the main file has everything. An open reader keeps later changes out of it.
    fn snapshot(&mut self, _: u8) -> Result<StateWriter, StateError> {
        if self.connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get(0))? {
            return Err("an earlier snapshot is still being read".into());
        }
        let (reader, mut file) = (Connection::open(&self.file)?, File::open(&self.file)?);
        reader.execute_batch("BEGIN")?;
        reader.query_row("SELECT last FROM quorate_applied", [], |_| Ok(()))?;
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
    fn begin(&self) -> rusqlite::Result<()> {
        if self.connection.is_autocommit() { self.connection.execute_batch("BEGIN") } else { Ok(()) }
    }

    fn query(&self, sql: &str) -> rusqlite::Result<Vec<Vec<Value>>> {
        let mut statement = self.connection.prepare(sql)?;
        let columns = statement.column_count();
        statement.query_map([], |row| (0..columns).map(|at| row.get(at)).collect())?.collect()
    }
}

/// Refuses what would differ between nodes, or disturb the transaction.
fn authorize(context: AuthContext<'_>) -> Authorization {
    use AuthAction::{
        AlterTable, Attach, Delete, DropTable, Function, Insert, Pragma, Savepoint, Transaction, Update,
    };
    match context.action {
        Transaction { .. } | Savepoint { .. } | Attach { .. } | Pragma { .. } => Authorization::Deny,
        Insert { table_name }
        | Delete { table_name }
        | DropTable { table_name }
        | Update { table_name, .. }
        | AlterTable { table_name, .. }
            if table_name == "quorate_applied" =>
        {
            Authorization::Deny
        }
        Function { function_name } if LOCAL_FUNCTIONS.contains(&function_name) => Authorization::Deny,
        _ if context.database_name == Some("temp") => Authorization::Deny,
        _ => Authorization::Allow,
    }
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
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    while let Some(sql) = lines.next_line().await? {
        let reply = if sql == ".status" {
            let term = database.node().inspect(|log| log.status().term).await?;
            Ok(format!("{}term {}", database.status(), term.get()))
        } else if sql.trim_start().to_lowercase().starts_with("select") {
            database.read(move |database| database.query(&sql)).await.map(|rows| format!("{rows:?}"))
        } else {
            database.command(sql).await.map(|changed| format!("{changed:?}"))
        };
        println!("{}", reply.unwrap_or_else(|error| format!("error: {error}")));
    }
    Ok(database.shutdown().await?)
}
