//! The check of fencing tokens at a protected resource.

use quorate::lock_service::Token;
use serde::{Deserialize, Serialize};

/// The result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FenceDecision {
    /// The access is allowed.
    Accepted,
    /// A later holder of the lock has used the resource already.
    Refused {
        /// The highest token so far.
        highest: Token,
    },
}

/// Allows an access if its token is at least the highest seen so far.
///
/// ```
/// use quorate::lock_service::Token;
/// use quorate_radio::{Fence, FenceDecision};
///
/// let mut fence = Fence::default();
/// assert_eq!(fence.check(Token::new(34)), FenceDecision::Accepted);
/// assert_eq!(fence.check(Token::new(33)), FenceDecision::Refused { highest: Token::new(34) });
/// assert_eq!(fence.check(Token::new(34)), FenceDecision::Accepted);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fence {
    highest: Option<Token>,
}

impl Fence {
    /// Restores the fence after a restart from the highest token that it stored.
    #[must_use]
    pub const fn with_highest(highest: Option<Token>) -> Self {
        Self { highest }
    }

    /// The token to store across a restart. `None` before the first access.
    #[must_use]
    pub const fn highest(&self) -> Option<Token> {
        self.highest
    }

    /// Checks the token of an access. Store a new [`highest`](Self::highest) durably before the access takes
    /// effect.
    pub fn check(&mut self, token: Token) -> FenceDecision {
        match self.highest {
            Some(highest) if token < highest => FenceDecision::Refused { highest },
            Some(_) | None => {
                self.highest = Some(token);
                FenceDecision::Accepted
            }
        }
    }
}
