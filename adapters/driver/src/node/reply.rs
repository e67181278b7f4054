//! The destination of the result of a request.

/// Waits for the result of a request. The node only calls it, so it may be a channel, a socket or a test.
pub trait Caller<T>: Send {
    /// Returns false once nobody wants the result. A request that has not begun is then dropped.
    fn is_waiting(&self) -> bool;

    /// Takes the result. Returns whether somebody has wanted it.
    fn answer(self: Box<Self>, result: T) -> bool;
}

/// The caller of a request.
pub type Reply<T> = Box<dyn Caller<T>>;
