//! Checks whether a CONNECT is accepted, and with which level (`docs/protocol/client.md` §8.3).

use wk_link::item::Connect;
use wk_proto::worker::v1::Cause;
use wk_token::{Keys as TokenKeys, Login, Refusal};
use wk_types::visitors::Visitors;
use wk_types::{DeviceLevel, Reason};
use wk_wire::crypto::{self, SessionKeys};

use super::cache::{Device, Info};

/// Rules of the configuration.
#[derive(Debug, Clone, Default)]
pub struct Rules {
    /// Tokens are checked.
    pub token_auth_on: bool,
    /// Uid of the manager account.
    pub manager_uid: Box<str>,
    /// Token of the manager account; if empty, that account is treated like any other user. Never logged.
    pub manager_token: Box<str>,
    /// Keys with which the backend signs tokens.
    pub token_keys: TokenKeys,
    /// Users who need no token until one is set for them.
    pub visitors: Visitors,
    /// Turns off payload encryption on all connections.
    pub disable_encryption: bool,
    /// Messages that a user may send in a second; 0: no limit.
    pub messages_per_second: u32,
}

/// Proof that a login has to show.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Proof {
    /// No proof.
    None,
    /// The manager token.
    ManagerToken,
    /// A signed token, or the one that is stored for the device class.
    Token,
    /// The stored token, if one was ever set for any device class. Otherwise nothing.
    TokenOnceSet,
}

/// Proof that this user has to show.
pub fn proof(rules: &Rules, uid: &str) -> Proof {
    if uid == &*rules.manager_uid && !rules.manager_token.is_empty() {
        Proof::ManagerToken
    } else if !rules.token_auth_on {
        Proof::None
    } else if rules.visitors.has(uid) {
        Proof::TokenOnceSet
    } else {
        Proof::Token
    }
}

/// Checks uid, token and ban (checks 1 to 4 of `docs/protocol/client.md` §8.3). Returns the device level.
/// `device` is the stored row of (uid, flag), for [`Proof::Token`].
///
/// # Errors
/// Reason 2 for a wrong uid or token, 19 for a banned user.
pub fn admit(
    rules: &Rules,
    proof: Proof,
    c: &Connect<'_>,
    device: Option<&Device>,
    info: Info,
    now_ms: i64,
) -> Result<DeviceLevel, Reason> {
    wk_wire::ids::check_uid(c.uid)?;
    if c.device_id.len() > wk_types::limits::ID_BYTES_MAX {
        return Err(Reason::AUTH_FAIL);
    }
    let level = match proof {
        Proof::None => DeviceLevel::SLAVE,
        Proof::ManagerToken if same(c.token, &rules.manager_token) => DeviceLevel::SLAVE,
        Proof::Token => level(rules, c, device, now_ms).map_err(|_| Reason::AUTH_FAIL)?,
        Proof::ManagerToken | Proof::TokenOnceSet => return Err(Reason::AUTH_FAIL),
    };
    if info.ban { Err(Reason::BAN) } else { Ok(level) }
}

/// Level that the token of a login gives, or why it is not a valid signed one. If a token is both stored and signed, the stored level wins. Time: ms
/// since 1970.
pub fn level(rules: &Rules, c: &Connect<'_>, device: Option<&Device>, now_ms: i64) -> Result<DeviceLevel, Refusal> {
    let login = Login { uid: c.uid, flag: c.device_flag, quit_ms: device.map_or(0, |device| device.quit_ms), now_ms };
    let stored = device.filter(|d| !c.token.is_empty() && same(c.token, &d.token)).map(|d| d.level);
    stored.map_or_else(|| rules.token_keys.level(c.token, &login), Ok)
}

/// Precise cause of a refusal, for operators. Clients only get the reason.
pub fn cause(rules: &Rules, proof: Proof, c: &Connect<'_>, device: Option<&Device>, reason: Reason, now_ms: i64) -> Cause {
    if reason != Reason::AUTH_FAIL {
        return Cause::Unspecified;
    }
    match (proof, device) {
        (Proof::ManagerToken, _) if !same(c.token, &rules.manager_token) => Cause::ManagerToken,
        (Proof::ManagerToken | Proof::None, _) => Cause::BadKey,
        _ if c.token.is_empty() => Cause::NoToken,
        _ if level(rules, c, device, now_ms).is_ok() => Cause::BadKey,
        _ if rules.token_keys.may_have_signed(c.token) => Cause::SignedToken,
        (_, Some(device)) if !device.token.is_empty() => Cause::WrongToken,
        _ => Cause::TokenNotSet,
    }
}

/// Keys of a connection. All are empty if it is not encrypted.
#[derive(Debug, Default)]
pub struct Keys {
    pub keys: Option<SessionKeys>,
    /// Public key of the server, for the CONNACK.
    pub server_key: String,
    /// Salt, for the CONNACK.
    pub salt: String,
}

/// Negotiates the session keys (check 5 of `docs/protocol/client.md` §8.3).
///
/// # Errors
/// Reason 21 for an empty key, 2 for an unusable one, 15 if there are no random numbers.
pub fn agree(rules: &Rules, c: &Connect<'_>) -> Result<Keys, Reason> {
    if c.json || rules.disable_encryption {
        return Ok(Keys::default());
    }
    let accepted = crypto::accept(c.client_key).map_err(crypto::KeyError::reason)?;
    Ok(Keys { keys: Some(accepted.keys), server_key: accepted.server_key, salt: accepted.salt.as_str().to_owned() })
}

/// Compares secrets in a time that depends only on their lengths.
fn same(a: &str, b: &str) -> bool {
    a.len() == b.len() && std::hint::black_box(a.bytes().zip(b.bytes()).fold(0, |diff, (x, y)| diff | (x ^ y))) == 0
}

#[cfg(test)]
mod tests {
    use super::*;
    use wk_types::{ConnId, DeviceFlag};

    const SECRET: &str = "0123456789abcdef0123456789abcdef";
    /// Signed with `SECRET`: `{"sub":"ann","flag":0,"level":1,"exp":4102444800,"iat":1000}`.
    const SIGNED: &str = "eyJhbGciOiJIUzI1NiIsInR5cCI6IkpXVCJ9.eyJzdWIiOiJhbm4iLCJmbGFnIjowLCJsZXZlbCI6MSwiZXhwIjo0MTAyNDQ0ODAwLCJpYXQiOjEwMDB9.nUEb42oEBoZijd0pZirhZkELRYtMrILLp5z9YputwxM";

    fn connect<'a>(uid: &'a str, token: &'a str) -> Connect<'a> {
        Connect {
            conn: ConnId(1),
            accepted_ms: 0,
            version: 5,
            json: false,
            device_flag: DeviceFlag(0),
            client_timestamp_ms: 0,
            device_id: "d",
            uid,
            token,
            client_key: "",
            peer: "",
        }
    }

    fn rules() -> Rules {
        Rules {
            token_auth_on: true,
            manager_uid: "____manager".into(),
            manager_token: "secret".into(),
            token_keys: TokenKeys::new([SECRET]),
            visitors: Visitors::with_suffix("___vstr"),
            disable_encryption: false,
            messages_per_second: 0,
        }
    }

    fn stored(token: &str) -> Device {
        Device { token: token.into(), level: DeviceLevel::MASTER, quit_ms: 0 }
    }

    #[test]
    fn order_of_checks() {
        let rules = rules();
        let free = Info::default();
        let banned = Info { ban: true, ..Info::default() };
        let row = stored("t");
        let admit = |c: &Connect<'_>, device: Option<&Device>, info| admit(&rules, proof(&rules, c.uid), c, device, info, 0);
        assert_eq!(admit(&connect("u", "t"), Some(&row), free), Ok(DeviceLevel::MASTER));
        assert_eq!(admit(&connect("u", "x"), Some(&row), free), Err(Reason::AUTH_FAIL));
        assert_eq!(admit(&connect("u", ""), Some(&stored("")), free), Err(Reason::AUTH_FAIL));
        assert_eq!(admit(&connect("u", "t"), None, free), Err(Reason::AUTH_FAIL));
        // The token is checked before the ban.
        assert_eq!(admit(&connect("u", "x"), Some(&row), banned), Err(Reason::AUTH_FAIL));
        assert_eq!(admit(&connect("u", "t"), Some(&row), banned), Err(Reason::BAN));
        assert_eq!(admit(&connect("____manager", "x"), None, free), Err(Reason::AUTH_FAIL));
        assert_eq!(admit(&connect("____manager", "secret"), None, free), Ok(DeviceLevel::SLAVE));
        assert_eq!(admit(&connect("a@b", "t"), Some(&row), free), Err(Reason::AUTH_FAIL));
    }

    #[test]
    fn a_signed_token_needs_no_row_and_ends_with_device_quit() {
        let (rules, expiry_ms) = (rules(), 4_102_444_800_000);
        let try_at = |uid, device: Option<&Device>, now_ms| {
            let c = connect(uid, SIGNED);
            let verdict = admit(&rules, Proof::Token, &c, device, Info::default(), now_ms);
            verdict.map_err(|reason| cause(&rules, Proof::Token, &c, device, reason, now_ms))
        };
        let quit = |quit_ms| Device { quit_ms, ..stored("other") };
        assert_eq!(try_at("ann", None, 0), Ok(DeviceLevel::MASTER));
        assert_eq!(try_at("ann", Some(&quit(1_000_000)), 0), Ok(DeviceLevel::MASTER));
        for refused in [try_at("ann", Some(&quit(1_000_001)), 0), try_at("ann", None, expiry_ms), try_at("ben", None, 0)] {
            assert_eq!(refused, Err(Cause::SignedToken));
        }
        assert_eq!(admit(&rules, Proof::Token, &connect("ann", "other"), Some(&quit(1)), Info::default(), 0), Ok(DeviceLevel::MASTER));
        // If a signed token is also stored, the stored level wins.
        let both = Device { level: DeviceLevel::SLAVE, ..stored(SIGNED) };
        assert_eq!(try_at("ann", Some(&both), 0), Ok(DeviceLevel::SLAVE));
    }

    #[test]
    fn every_login_has_a_proof_but_those_of_visitors_without_a_token() {
        let rules = rules();
        assert_eq!([proof(&rules, "u"), proof(&rules, "____manager")], [Proof::Token, Proof::ManagerToken]);
        assert_eq!(proof(&rules, "v1___vstr"), Proof::TokenOnceSet);
        let unset = Rules { manager_token: "".into(), ..rules.clone() };
        assert_eq!(proof(&unset, "____manager"), Proof::Token, "a name is no proof");
        let off = Rules { token_auth_on: false, ..rules };
        assert_eq!(
            [proof(&off, "u"), proof(&off, "v1___vstr"), proof(&off, "____manager")],
            [Proof::None, Proof::None, Proof::ManagerToken]
        );
        let (visitor, banned) = (connect("v1___vstr", ""), Info { ban: true, ..Info::default() });
        assert_eq!(admit(&off, Proof::None, &visitor, None, Info::default(), 0), Ok(DeviceLevel::SLAVE));
        assert_eq!(admit(&off, Proof::None, &visitor, None, banned, 0), Err(Reason::BAN));
    }

    #[test]
    fn operators_learn_what_was_wrong() {
        let rules = rules();
        let cause = |uid, token, device: Option<&str>| {
            let device = device.map(stored);
            cause(&rules, proof(&rules, uid), &connect(uid, token), device.as_ref(), Reason::AUTH_FAIL, 0)
        };
        assert_eq!(cause("u", "", Some("t")), Cause::NoToken);
        assert_eq!(cause("u", "x", Some("t")), Cause::WrongToken);
        assert_eq!((cause("u", "x", None), cause("u", "x", Some(""))), (Cause::TokenNotSet, Cause::TokenNotSet));
        assert_eq!((cause("u", "t", Some("t")), cause("____manager", "secret", None)), (Cause::BadKey, Cause::BadKey));
        assert_eq!(cause("____manager", "x", None), Cause::ManagerToken);
        assert_eq!(super::cause(&rules, Proof::None, &connect("v1___vstr", ""), None, Reason::AUTH_FAIL, 0), Cause::BadKey);
        assert_eq!(super::cause(&rules, Proof::Token, &connect("u", "t"), None, Reason::BAN, 0), Cause::Unspecified);
    }

    #[test]
    fn keys_only_for_encrypted_connections() {
        let pair = crypto::KeyPair::generate().expect("random numbers");
        let public = pair.public_b64();
        let mut c = connect("u", "");
        assert_eq!(agree(&rules(), &c).map(|_| ()), Err(Reason::CLIENT_KEY_IS_EMPTY));
        c.client_key = "AAAA";
        assert_eq!(agree(&rules(), &c).map(|_| ()), Err(Reason::AUTH_FAIL));
        c.client_key = &public;
        let keys = agree(&rules(), &c).expect("a usable key");
        let salt = crypto::Salt::parse(&keys.salt).expect("16 characters");
        assert_eq!(keys.keys, Some(crypto::agree(&pair, &keys.server_key, salt).expect("a usable key")));
        c.json = true;
        assert!(agree(&rules(), &c).expect("no keys needed").keys.is_none());
        c.json = false;
        let off = Rules { disable_encryption: true, ..rules() };
        assert!(agree(&off, &c).expect("no keys needed").keys.is_none());
    }
}
