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

/// Returns a reply that converts its result, and passes the converted value to `reply`.
pub(crate) fn map<T: 'static, U>(reply: Reply<T>, convert: impl FnOnce(U) -> T + Send + 'static) -> Reply<U> {
    struct Mapped<T, F> {
        reply: Reply<T>,
        convert: F,
    }

    impl<T, U, F: FnOnce(U) -> T + Send> Caller<U> for Mapped<T, F> {
        fn is_waiting(&self) -> bool {
            self.reply.is_waiting()
        }

        fn answer(self: Box<Self>, result: U) -> bool {
            self.reply.answer((self.convert)(result))
        }
    }

    Box::new(Mapped { reply, convert })
}
