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

/// A reply that converts its result, and passes it on.
pub(crate) fn map<T: 'static, U>(reply: Reply<T>, convert: impl FnOnce(U) -> T + Send + 'static) -> Reply<U> {
    struct Mapped<T, F>(Reply<T>, F);

    impl<T, U, F: FnOnce(U) -> T + Send> Caller<U> for Mapped<T, F> {
        fn is_waiting(&self) -> bool {
            self.0.is_waiting()
        }

        fn answer(self: Box<Self>, result: U) -> bool {
            self.0.answer(self.1(result))
        }
    }

    Box::new(Mapped(reply, convert))
}
