//! Limits the time and the memory of a script. `docs/internals/decisions.md` says why scripts run in Lua 5.1.
//!
//! The limits are checked between Lua instructions, and in each loop of the host. A *step* is the work
//! between two checks. Nothing can interrupt a step, so the memory that one step may allocate is limited as
//! well.
//!
//! The allocator enforces the memory limit only while Lua code runs. Rust code (the host) calls into Lua in
//! places where a failed allocation would not be caught, and would end the process. So the host runs between
//! [`suspend`] and [`resume`], and calls [`check`] itself.

use super::read_set::RunTime;
use crate::command::procedure::Aborted;
use crate::resp::Value;
use mlua::{AppDataRefMut, Error, HookTriggers, Lua, Result, VmState};
use std::time::Duration;

/// Maximum memory of a script.
const MEMORY_BYTES: usize = 32 << 20;
/// Maximum growth of the memory between two checks of the limits. Lua rehashes a table in one uninterruptible
/// instruction, which takes quadratic time if the keys collide. This limit bounds that time: it allows a
/// table of [`MAX_TABLE_KEYS`] keys, but not a table twice as large.
const STEP_BYTES: usize = 9 << 19;
/// Maximum number of keys in a table, besides those of its array.
pub(super) const MAX_TABLE_KEYS: usize = 1 << 16;
/// If an interpreter uses more memory than this, its limits are checked after every instruction. One reason
/// is that an instruction that compares or converts large strings is slow. The other is that memory freed by
/// one instruction would let the next instructions allocate more than `STEP_BYTES` before a check.
pub(super) const SMALL_BYTES: usize = 5 << 19;
/// Number of instructions between two checks, while the interpreter uses at most `SMALL_BYTES`.
const STEP_INSTRUCTIONS: u32 = 10;
/// Number of instructions between two checks, once a quarter of the time limit has passed. Checks become more
/// frequent, because the time so far may have gone into one slow rehash, which each further instruction could
/// repeat.
const LATE_STEP_INSTRUCTIONS: u32 = 3;
/// Number of instructions between two checks, while only library code runs.
const TRUSTED_STEP_INSTRUCTIONS: u32 = 100;
/// Maximum size of what a script encodes or decodes.
pub(super) const MAX_ENCODED_BYTES: usize = 1 << 20;
/// The error of Lua when the allocator refuses.
pub(super) const NO_MEMORY: &str = "not enough memory";

/// How long a script may run. It ends at the first limit that it reaches.
#[derive(Clone, Copy, Debug)]
pub struct ScriptLimits {
    /// Time limit, as measured by the stopwatch of the [`Worker`](crate::Worker).
    pub time: Duration,
    /// Maximum number of limit checks, which happen every few Lua instructions. Unlike `time`, this limit
    /// does not depend on the speed of the computer.
    pub steps: u64,
}

impl ScriptLimits {
    /// The limits in a server.
    pub const SERVER: Self = Self { time: Duration::from_secs(1), steps: u64::MAX };

    pub(super) fn timeout(&self) -> Aborted {
        Aborted(Value::error(format!("ERR script ran for more than {:?}", self.time)))
    }
}

/// The limits of the running script, and the resources that it has used.
struct Meter {
    limits: ScriptLimits,
    time: RunTime,
    started: Duration,
    steps: u64,
    /// The limit for the memory of the whole interpreter.
    max_bytes: usize,
    /// The number of instructions between two calls of the installed Lua hook.
    step_instructions: Option<u32>,
    is_trusted: bool,
    aborted: Option<Aborted>,
}

impl Meter {
    fn of(lua: &Lua) -> Result<AppDataRefMut<'_, Self>> {
        lua.app_data_mut().ok_or_else(|| Error::runtime("no script is running"))
    }

    /// Counts a step. Returns the time for which the script has run, or fails if the script must stop.
    fn check(&mut self, used_bytes: usize) -> Result<Duration> {
        self.steps += 1;
        let elapsed = self.time.elapsed().saturating_sub(self.started);

        let aborted = if let Some(earlier_abort) = self.aborted.take() {
            earlier_abort
        } else if used_bytes > self.max_bytes {
            out_of_memory()
        } else if elapsed > self.limits.time {
            self.limits.timeout()
        } else if self.steps > self.limits.steps {
            Aborted(Value::error(format!("ERR script ran for more than {} steps", self.limits.steps)))
        } else {
            return Ok(elapsed);
        };

        self.aborted = Some(aborted);
        Err(Error::runtime("the script was aborted"))
    }
}

/// Starts to measure a script.
pub(super) fn start(lua: &Lua, limits: ScriptLimits, time: RunTime) {
    lua.set_app_data(Meter {
        limits,
        started: time.elapsed(),
        time,
        steps: 0,
        max_bytes: lua.used_memory() + MEMORY_BYTES,
        step_instructions: None,
        is_trusted: false,
        aborted: None,
    });
}

/// Ends the measurement. Returns the reply of the script if it was aborted.
pub(super) fn finish(lua: &Lua) -> Option<Aborted> {
    lua.remove_app_data::<Meter>()?.aborted
}

/// Fails if the script has reached a limit or was aborted. All later calls then fail too.
pub(super) fn check(lua: &Lua) -> Result<()> {
    Meter::of(lua)?.check(lua.used_memory()).map(drop)
}

pub(super) fn create_string(lua: &Lua, bytes: &[u8]) -> Result<mlua::Value> {
    Meter::of(lua)?.check(lua.used_memory() + bytes.len())?;
    lua.create_string(bytes).map(mlua::Value::String)
}

/// Makes the next check abort the script, so that none of its writes take effect. If the script is aborted
/// twice, the client receives the first reply.
pub(super) fn abort(lua: &Lua, reply: Aborted) -> Result<()> {
    Meter::of(lua)?.aborted.get_or_insert(reply);
    Ok(())
}

/// Sets whether only trusted code of `library.lua` is running. Trusted code may allocate all of the script's
/// memory between two checks. That is safe because its tables have string keys, so a rehash takes no longer
/// than the insertions took.
pub(super) fn set_trusted(lua: &Lua, is_trusted: bool) -> Result<()> {
    Meter::of(lua)?.is_trusted = is_trusted;
    Ok(())
}

/// Lifts the allocator's memory limit while Rust code of the host runs.
pub(super) fn suspend(lua: &Lua) -> Result<()> {
    // The limit is raised and not removed, because `mlua` catches the errors of its calls only while a limit
    // is set.
    lua.set_memory_limit(isize::MAX as usize).map(drop)
}

/// Checks the script's limits before Lua code continues. Also sets how many instructions may run, and how
/// much memory may be allocated, until the next check.
pub(super) fn resume(lua: &Lua) -> Result<()> {
    let mut meter = Meter::of(lua)?;
    let used_bytes = lua.used_memory();
    // The check also ensures that the next limit is not below the used memory. With a lower limit, the
    // garbage collector could fail to shrink a stack.
    let elapsed = meter.check(used_bytes)?;

    let (instructions, max_growth_bytes) = if meter.is_trusted {
        (TRUSTED_STEP_INSTRUCTIONS, MEMORY_BYTES)
    } else if used_bytes > SMALL_BYTES {
        (1, STEP_BYTES)
    } else if elapsed > meter.limits.time / 4 {
        (LATE_STEP_INSTRUCTIONS, STEP_BYTES)
    } else {
        (STEP_INSTRUCTIONS, STEP_BYTES)
    };

    if meter.step_instructions != Some(instructions) {
        meter.step_instructions = Some(instructions);
        let triggers = HookTriggers::new().every_nth_instruction(instructions);
        lua.set_global_hook(triggers, |lua, _| resume(lua).map(|()| VmState::Continue))?;
    }
    lua.set_memory_limit(meter.max_bytes.min(used_bytes + max_growth_bytes)).map(drop)
}

pub(super) fn out_of_memory() -> Aborted {
    Aborted(Value::error(format!(
        "ERR {NO_MEMORY}: a script has {} MB, and one operation, such as the growth of a table, {} MB",
        MEMORY_BYTES >> 20,
        STEP_BYTES >> 20,
    )))
}
