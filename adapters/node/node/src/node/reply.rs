//! The destination of the result of a request.

/// The receiver of the result of a request, such as a channel, a socket or a test.
pub trait Caller<T>: Send {
    /// Returns false once the caller has given up. A request that has not started yet is then dropped.
    fn is_waiting(&self) -> bool;

    /// Delivers the result. Returns false if the caller has given up.
    fn answer(self: Box<Self>, result: T) -> bool;
}

/// The caller of a request.
pub type Reply<T> = Box<dyn Caller<T>>;
