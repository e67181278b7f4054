//! Binds the types of `quorate-node` to tokio.

/// Declares a struct around a node or a client. Unlike an alias, the struct has a page that shows all methods
/// of the `Deref` target.
macro_rules! wrapper {
    (
        $(#[$attribute:meta])*
        pub struct $name:ident $(<$parameter:ident: $bound:path>)? ($inner:ty);
    ) => {
        wrapper! {
            $(#[$attribute])*
            pub struct $name $(<$parameter: $bound>)? ($inner);
            type Target = $inner;
        }
    };
    (
        $(#[$attribute:meta])*
        pub struct $name:ident $(<$parameter:ident: $bound:path>)? ($inner:ty);
        type Target = $target:ty;
    ) => {
        $(#[$attribute])*
        #[derive(derive_more::Debug)]
        #[debug("{_0:?}")]
        pub struct $name $(<$parameter: $bound>)? ($inner);

        impl $(<$parameter: $bound>)? quorate_node::Start<$inner> for Tokio {
            type Output = BoxFuture<'static, Result<$name $(<$parameter>)?, Error>>;

            fn start(launch: BoxFuture<'static, Result<$inner, Error>>) -> Self::Output {
                Box::pin(async { launch.await.map($name) })
            }
        }

        impl $(<$parameter: $bound>)? std::ops::Deref for $name $(<$parameter>)? {
            type Target = $target;

            fn deref(&self) -> &$target {
                &self.0
            }
        }

        impl $(<$parameter: $bound>)? Clone for $name $(<$parameter>)? {
            fn clone(&self) -> Self {
                Self(self.0.clone())
            }
        }
    };
}

pub(crate) use wrapper;
