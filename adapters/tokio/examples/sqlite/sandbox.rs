//! Makes SQL do the same on all nodes that have the same release of SQLite, or refuses it on all of them.
//!
//! Functions are replaced in the connection, and not sought in the text. So defaults, triggers, views and
//! checks get the same ones.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use quorate::Rng;
use rusqlite::fallible_iterator::FallibleIterator;
use rusqlite::functions::{Context, FunctionFlags};
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::types::{Value, ValueRef};
use rusqlite::{Batch, Connection, Error, ErrorCode, Result, limits, params_from_iter};

/// The size of a row, and of the rows that a transaction returns.
const MAX_BYTES: usize = 1 << 20;
/// The statements of a transaction, and the steps of SQLite's virtual machine for each.
const MAX_STATEMENTS: usize = 100;
const MAX_STEPS: i32 = 20_000_000;

/// These tell about the connection, the program or the file, which differ between nodes.
const LOCAL_FUNCTIONS: [&str; 9] = [
    "changes",
    "total_changes",
    "last_insert_rowid",
    "sqlite_version",
    "sqlite_source_id",
    "sqlite_compileoption_get",
    "sqlite_compileoption_used",
    "fts5_source_id",
    "rtreecheck",
];

/// The functions of time: each with SQLite's own for it, and the position of the time among its arguments.
const TIME_FUNCTIONS: [(&str, &str, usize); 10] = [
    ("date", "date", 0),
    ("time", "time", 0),
    ("datetime", "datetime", 0),
    ("julianday", "julianday", 0),
    ("unixepoch", "unixepoch", 0),
    ("strftime", "strftime", 1),
    ("timediff", "timediff", 0),
    ("current_date", "date", 0),
    ("current_time", "time", 0),
    ("current_timestamp", "datetime", 0),
];

/// When a transaction is given up.
pub(crate) enum Limit {
    /// At the same step on all nodes.
    Steps,
    /// After a time, which is different on each node.
    Time(Duration),
}

/// What the statements of a transaction have done.
#[derive(Default)]
pub(crate) struct Effect {
    pub(crate) is_write: bool,
    pub(crate) changes: u64,
    pub(crate) rows: Vec<Vec<Value>>,
}

#[derive(Clone)]
pub(crate) struct Sandbox(Arc<Mutex<World>>);

/// All that a transaction sees besides the tables.
struct World {
    rng: Rng,
    /// Since 1970.
    now: Duration,
    /// Has SQLite's own functions of time.
    calendar: Connection,
    has_last_rowid: bool,
}

impl Sandbox {
    pub(crate) fn new(connection: &mut Connection) -> Result<Self> {
        let calendar = Connection::open_in_memory()?;
        let world = World { rng: Rng::new(0), now: Duration::ZERO, calendar, has_last_rowid: false };
        let sandbox = Self(Arc::new(Mutex::new(world)));
        sandbox.replace(connection, "random", 0, |world, _| Ok(Value::Integer(world.rng.next() as i64)))?;
        sandbox.replace(connection, "randomblob", 1, |world, call| {
            // SQLite refuses one byte too many.
            let bytes = call.get::<i64>(0)?.clamp(1, MAX_BYTES as i64 + 1);
            Ok(Value::Blob((0..bytes).map(|_| world.rng.next() as u8).collect()))
        })?;
        for (name, own, at) in TIME_FUNCTIONS {
            sandbox.replace(connection, name, -1, move |world, call| world.time(own, at, call))?;
        }
        for (name, arguments) in
            LOCAL_FUNCTIONS.into_iter().flat_map(|name| [(name, 0), (name, 1), (name, 2)])
        {
            sandbox.replace(connection, name, arguments, move |_, _| {
                refuse(&format!("{name}() differs between nodes"))
            })?;
        }
        let hooked = sandbox.clone();
        connection.update_hook(Some(move |_, _: &str, _: &str, rowid| {
            hooked.world().has_last_rowid |= rowid == i64::MAX
        }))?;
        connection.set_limit(limits::Limit::SQLITE_LIMIT_LENGTH, MAX_BYTES as i32)?;
        connection.execute_batch("PRAGMA foreign_keys = ON; PRAGMA hard_heap_limit = 256000000;")?;
        Ok(sandbox)
    }

    /// Runs statements in an open transaction. The caller has to undo them after an error.
    pub(crate) fn run(
        &self,
        connection: &mut Connection,
        sql: &str,
        seed: u64,
        now: Duration,
        limit: Limit,
    ) -> Result<Effect> {
        let mut world = self.world();
        (world.rng, world.now, world.has_last_rowid) = (Rng::new(seed), now, false);
        drop(world);
        let began = Instant::now();
        match limit {
            Limit::Steps => connection.progress_handler(MAX_STEPS, Some(|| true))?,
            Limit::Time(time) => connection.progress_handler(10, Some(move || began.elapsed() > time))?,
        }
        connection.authorizer(Some(authorize))?;
        let effect = execute(connection, sql);
        connection.authorizer(None::<fn(AuthContext<'_>) -> Authorization>)?;
        connection.progress_handler(0, None::<fn() -> bool>)?;

        let is_interrupted = effect
            .as_ref()
            .is_err_and(|error| error.sqlite_error_code() == Some(ErrorCode::OperationInterrupted));
        if self.world().has_last_rowid {
            refuse("the greatest rowid is not allowed, because random ones would follow it")
        // A single step, such as `trim` of a long text, can take minutes.
        } else if is_interrupted || matches!(limit, Limit::Time(time) if began.elapsed() > time) {
            refuse("it takes too long")
        } else {
            effect.and_then(|effect| check_columns(connection).map(|()| effect))
        }
    }

    fn replace(
        &self,
        connection: &Connection,
        name: &str,
        arguments: i32,
        function: impl Fn(&mut World, &Context<'_>) -> Result<Value> + Send + 'static,
    ) -> Result<()> {
        let sandbox = self.clone();
        let flags = FunctionFlags::SQLITE_UTF8;
        connection
            .create_scalar_function(name, arguments, flags, move |call| function(&mut sandbox.world(), call))
    }

    fn world(&self) -> MutexGuard<'_, World> {
        self.0.lock().expect("no function panics")
    }
}

impl World {
    /// Calls SQLite's own function, with our time in the place of "now". That word may also come from a
    /// table.
    fn time(&self, function: &str, at: usize, call: &Context<'_>) -> Result<Value> {
        let mut arguments: Vec<_> = (0..call.len()).map(|at| owned(call.get_raw(at))).collect();
        if arguments.len() == at {
            arguments.push(Value::Text("now".into()));
        } else if function != "timediff"
            && arguments.get(at).is_some_and(|time| is_any_of(time, ["subsec", "subsecond"]))
        {
            arguments.insert(at, Value::Text("now".into()));
        }
        for argument in &mut arguments[at.min(call.len())..] {
            if is_any_of(argument, ["localtime", "utc"]) {
                return refuse("the time zone differs between nodes");
            } else if is_any_of(argument, ["now"])
                || function == "timediff" && is_any_of(argument, ["subsec", "subsecond"])
            {
                let mut format = self.calendar.prepare_cached("SELECT datetime(?, 'unixepoch', 'subsec')")?;
                *argument = format.query_row([self.now.as_secs_f64()], |row| row.get(0))?;
            }
        }
        let sql = format!("SELECT {function}({})", vec!["?"; arguments.len()].join(", "));
        self.calendar
            .prepare_cached(&sql)?
            .query_row(params_from_iter(arguments), |row| row.get_ref(0).map(owned))
    }
}

fn execute(connection: &Connection, sql: &str) -> Result<Effect> {
    if sql.contains('\0') {
        return refuse("SQLite would ignore the text after a NUL byte");
    }
    let (mut effect, mut bytes, earlier_changes) = (Effect::default(), 0, connection.total_changes());
    let mut statements = Batch::new(connection, sql).enumerate();
    while let Some((before, mut statement)) = statements.next()? {
        if before == MAX_STATEMENTS {
            return refuse("it has too many statements");
        }
        effect.is_write |= !statement.readonly();
        let columns = statement.column_count();
        let mut rows = statement.query([])?;
        while let Some(row) = rows.next()? {
            let values = (0..columns).map(|at| row.get_ref_unwrap(at));
            bytes += values.clone().map(|value| value.as_bytes().map_or(0, <[u8]>::len) + 8).sum::<usize>();
            if bytes > MAX_BYTES {
                return refuse("it returns too much");
            }
            effect.rows.push(values.map(owned).collect());
        }
    }
    Ok(Effect { changes: connection.total_changes() - earlier_changes, ..effect })
}

/// SQLite tells columns of the same name apart by `:1` to `:4`, and then by random numbers.
fn check_columns(connection: &Connection) -> Result<()> {
    let mut tables = connection.prepare_cached(r#"SELECT 1 FROM sqlite_schema WHERE sql GLOB '*:4"*'"#)?;
    if tables.exists([])? { refuse("five columns have the same name") } else { Ok(()) }
}

fn authorize(context: AuthContext<'_>) -> Authorization {
    use AuthAction::{
        Analyze, Attach, CreateTable, CreateVtable, Insert, Pragma, Read, Savepoint, Transaction,
    };
    match context.action {
        // `ALTER TABLE` needs it.
        Pragma { pragma_name: "quick_check", .. } => Authorization::Allow,
        // The transaction and the settings are ours.
        Transaction { .. } | Savepoint { .. } | Pragma { .. } => Authorization::Deny,
        // Other databases, statistics and virtual tables keep state in the connection, which a restart would
        // lose.
        Attach { .. } | Analyze { .. } | CreateVtable { .. } => Authorization::Deny,
        Insert { .. } if context.database_name == Some("temp") => Authorization::Deny,
        // The end of an `AUTOINCREMENT` looks like a full disk.
        CreateTable { table_name: "sqlite_sequence" } => Authorization::Deny,
        // The layout of the file is no part of the state.
        Read { table_name, .. } if table_name.eq_ignore_ascii_case("dbstat") => Authorization::Deny,
        Read { table_name: "sqlite_master", column_name: "rootpage" } => Authorization::Ignore,
        _ => Authorization::Allow,
    }
}

/// Compares as SQLite does: text or bytes, in any case, up to a NUL byte.
fn is_any_of<const N: usize>(value: &Value, words: [&str; N]) -> bool {
    let text = ValueRef::from(value).as_bytes().ok().and_then(|bytes| bytes.split(|byte| *byte == 0).next());
    text.is_some_and(|text| words.iter().any(|word| text.eq_ignore_ascii_case(word.as_bytes())))
}

/// Replaces the bytes of a text that are not UTF-8.
fn owned(value: ValueRef<'_>) -> Value {
    match value {
        ValueRef::Text(bytes) => Value::Text(String::from_utf8_lossy(bytes).into()),
        ValueRef::Null => Value::Null,
        ValueRef::Integer(number) => Value::Integer(number),
        ValueRef::Real(number) => Value::Real(number),
        ValueRef::Blob(bytes) => Value::Blob(bytes.into()),
    }
}

fn refuse<T>(reason: &str) -> Result<T> {
    Err(Error::UserFunctionError(reason.into()))
}
