//! Which logins need a token. During a roll, a gateway and a user worker can have different settings. So the gateway
//! sends its requirement with each login, and the worker applies the stricter of the two.

use bytes::{BufMut, BytesMut};
use wk_types::visitors::Visitors;

use crate::codec::{DecodeError, Reader, TailField};

/// Settings of one process about the tokens of users. By default nobody needs a token.
#[derive(Debug, Clone, Default)]
pub struct TokenPolicy {
    /// `tokenAuthOn`.
    pub token_auth_on: bool,
    /// `customerService.visitorsOn`.
    pub visitors_on: bool,
    /// Users with the suffix of visitors.
    pub visitors: Visitors,
}

/// Whether a login needs a token. A greater value is stricter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TokenRequirement {
    /// The uid is enough.
    None = 0,
    /// The uid is enough until a token is set for any device class of the user.
    IfSet = 1,
    /// The login needs a stored or a signed token.
    Always = 2,
}

impl TokenPolicy {
    /// Returns the requirement for a login of this user.
    pub fn requirement(&self, uid: &str) -> TokenRequirement {
        if !self.token_auth_on {
            TokenRequirement::None
        } else if self.visitors_on && self.visitors.is_visitor(uid) {
            TokenRequirement::IfSet
        } else {
            TokenRequirement::Always
        }
    }

    /// True when a session of this user without a token has only the rights of a visitor. `visitors_on` does not
    /// matter, because such a session stays connected when that setting is turned off.
    pub fn restricts_without_token(&self, uid: &str) -> bool {
        self.token_auth_on && self.visitors.is_visitor(uid)
    }
}

impl<'a> TailField<'a> for TokenRequirement {
    fn encode_tail(&self, out: &mut BytesMut) {
        out.put_u8(*self as u8);
    }

    fn read_tail(r: &mut Reader<'a>, field: &'static str) -> Result<Self, DecodeError> {
        // UNTIL 0.9: a gateway of 0.7 sends no requirement.
        if r.is_empty() {
            return Ok(Self::None);
        }
        match r.u8(field)? {
            0 => Ok(Self::None),
            1 => Ok(Self::IfSet),
            2 => Ok(Self::Always),
            _ => Err(DecodeError::OutOfRange(field)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::item::{Body as _, Connect, Encoder};

    #[test]
    fn visitors_need_a_token_unless_they_are_allowed() {
        use TokenRequirement::{Always, IfSet, None};
        for (token_auth_on, visitors_on, user, visitor) in [
            (false, false, None, None),
            (false, true, None, None),
            (true, false, Always, Always),
            (true, true, Always, IfSet),
        ] {
            let policy = TokenPolicy { token_auth_on, visitors_on, visitors: Visitors::with_suffix("___vstr") };
            assert_eq!(policy.requirement("ann"), user, "{policy:?}");
            assert_eq!(policy.requirement("v1___vstr"), visitor, "{policy:?}");
            assert_eq!(policy.restricts_without_token("v1___vstr"), token_auth_on, "{policy:?}");
            assert!(!policy.restricts_without_token("ann"), "{policy:?}");
        }
    }

    /// UNTIL 0.9: a CONNECT of 0.7 is the same without its last byte.
    #[test]
    fn requirement_is_the_optional_last_byte_of_a_connect() {
        let blank = Connect::decode(&[0; 64]).unwrap();
        for token_requirement in [TokenRequirement::None, TokenRequirement::IfSet, TokenRequirement::Always] {
            let connect = Connect { uid: "ann", peer_addr: "p", token_requirement, ..blank };
            let body = Encoder::default().encode(&connect);
            assert_eq!(Connect::decode(&body), Ok(connect));
            let unmarked = Connect { token_requirement: TokenRequirement::None, ..connect };
            assert_eq!(Connect::decode(&body[..body.len() - 1]), Ok(unmarked));
        }
    }
}
