//! The way from an application to the lock table in it.

use super::{
    Command, Enlarged, Limited, LockTable, Notification, OptionsStorage, Reply, StateOrLock, TableSpace,
    WithLocks,
};
use crate::Application;

/// An application with a lock table whose names have up to `NAME` bytes.
#[diagnostic::on_unimplemented(note = "wrap the state in `WithLocks`")]
pub trait HasLocks<const NAME: usize>: Application {
    /// How the table stores the options of a request.
    type Options;

    /// The command of the application that carries one for the table.
    fn lock_command(command: Command<NAME, Self::Options>) -> Self::Command;

    /// The table's reply within a reply of the application.
    fn lock_reply(reply: Self::Reply) -> Option<Reply>;

    /// The table's notification within one of the application.
    fn lock_notification(notification: &Self::Notification) -> Option<&Notification<NAME>>;
}

impl<
    S: TableSpace,
    const SESSIONS: usize,
    const LOCKS: usize,
    const WAITERS: usize,
    const NAME: usize,
    T: OptionsStorage,
> HasLocks<NAME> for LockTable<S, SESSIONS, LOCKS, WAITERS, NAME, T>
{
    type Options = T;

    fn lock_command(command: Command<NAME, T>) -> Command<NAME, T> {
        command
    }

    fn lock_reply(reply: Reply) -> Option<Reply> {
        Some(reply)
    }

    fn lock_notification(notification: &Notification<NAME>) -> Option<&Notification<NAME>> {
        Some(notification)
    }
}

impl<Old, New, const VERSION: u8, const NAME: usize> HasLocks<NAME> for Enlarged<Old, New, VERSION>
where
    Old: Limited,
    New: Limited<Command = Old::Command> + HasLocks<NAME>,
{
    type Options = New::Options;

    fn lock_command(command: Command<NAME, New::Options>) -> New::Command {
        New::lock_command(command)
    }

    fn lock_reply(reply: New::Reply) -> Option<Reply> {
        New::lock_reply(reply)
    }

    fn lock_notification(notification: &New::Notification) -> Option<&Notification<NAME>> {
        New::lock_notification(notification)
    }
}

impl<A: Application, L: Limited + HasLocks<NAME>, const NAME: usize> HasLocks<NAME> for WithLocks<A, L> {
    type Options = L::Options;

    fn lock_command(command: Command<NAME, L::Options>) -> Self::Command {
        StateOrLock::Lock(L::lock_command(command))
    }

    fn lock_reply(reply: Self::Reply) -> Option<Reply> {
        match reply {
            StateOrLock::Lock(reply) => L::lock_reply(reply),
            StateOrLock::State(_) => None,
        }
    }

    fn lock_notification(notification: &Self::Notification) -> Option<&Notification<NAME>> {
        match notification {
            StateOrLock::Lock(notification) => L::lock_notification(notification),
            StateOrLock::State(_) => None,
        }
    }
}
