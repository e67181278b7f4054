//! The macro that turns asynchronous methods into blocking ones.

/// Defines methods that each call the method of the same name on a field, and block until it is done.
///
/// The name of the field comes first. Generic parameters stand in square brackets, because a macro cannot
/// match angle brackets. A function after `=>` converts the value of a successful result.
macro_rules! blocking {
    ($field:tt: $(
        $(#[$attribute:meta])*
        pub fn $name:ident $([$($generics:tt)*])? (&self $(, $argument:ident: $type:ty)* $(,)?)
            $(-> $output:ty)? $(=> $convert:expr)?;
    )*) => {$(
        $(#[$attribute])*
        pub fn $name $(<$($generics)*>)? (&self $(, $argument: $type)*) $(-> $output)? {
            pollster::block_on(self.$field.$name($($argument),*)) $(.map($convert))?
        }
    )*};
}

pub(crate) use blocking;
