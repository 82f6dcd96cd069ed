//! Checks whether a CONNECT is accepted, and with which level (`docs/reference/client.md` §8.3).

use wk_link::item::Connect;
use wk_link::{TokenPolicy, TokenRequirement};
use wk_proto::worker::v1::Cause;
use wk_token::{LoginAttempt, TokenRefusal, UserTokenKeys as TokenKeys};
use wk_types::{DeviceLevel, Reason};
use wk_wire::crypto::{self, SessionKeys};

use super::cache::{Device, Restrictions};

/// Rules of the configuration.
#[derive(Debug, Clone, Default)]
pub struct Rules {
    pub token_policy: TokenPolicy,
    /// Uid of the manager account.
    pub manager_uid: Box<str>,
    /// Token of the manager account; if empty, that account is treated like any other user. Never logged.
    pub manager_token: Box<str>,
    /// Keys with which the backend signs tokens.
    pub token_keys: TokenKeys,
    /// Turns off payload encryption on all connections.
    pub disable_encryption: bool,
    /// Messages that a user may send in a second; 0: no limit.
    pub messages_per_second: u32,
    /// Connections that a user may have with one device flag; 0: no limit.
    pub connections_per_user: usize,
}

/// Credential that a login has to show.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Credential {
    None,
    /// The manager token.
    ManagerToken,
    /// A signed token, or the one that is stored for the device class.
    Token,
    /// The stored token, if one was ever set for any device class. Otherwise nothing.
    TokenIfSet,
}

/// Credential that this login has to show, by the settings of this worker or those of its gateway, whichever are
/// stricter.
pub fn required_credential(rules: &Rules, connect: &Connect<'_>) -> Credential {
    if connect.uid == &*rules.manager_uid && !rules.manager_token.is_empty() {
        return Credential::ManagerToken;
    }
    match rules.token_policy.requirement(connect.uid).max(connect.token_requirement) {
        TokenRequirement::None => Credential::None,
        TokenRequirement::IfSet => Credential::TokenIfSet,
        TokenRequirement::Always => Credential::Token,
    }
}

/// Checks uid, token and ban (checks 1 to 4 of `docs/reference/client.md` §8.3). Returns the device level.
/// `device` is the stored row of (uid, flag), for [`Credential::Token`].
///
/// # Errors
/// Reason 2 for a wrong uid or token, 19 for a banned user.
pub fn authenticate(
    rules: &Rules,
    credential: Credential,
    connect: &Connect<'_>,
    device: Option<&Device>,
    restrictions: Restrictions,
    now_ms: i64,
) -> Result<DeviceLevel, Reason> {
    wk_wire::ids::check_uid(connect.uid)?;
    if connect.device_id.len() > wk_types::limits::ID_BYTES_MAX {
        return Err(Reason::AUTH_FAIL);
    }
    let level = match credential {
        Credential::None => DeviceLevel::SLAVE,
        Credential::ManagerToken if constant_time_eq(connect.token, &rules.manager_token) => DeviceLevel::SLAVE,
        Credential::Token => token_level(rules, connect, device, now_ms).map_err(|_| Reason::AUTH_FAIL)?,
        Credential::ManagerToken | Credential::TokenIfSet => return Err(Reason::AUTH_FAIL),
    };
    if restrictions.ban { Err(Reason::BAN) } else { Ok(level) }
}

/// Level that the token of a login gives, or why it is not a valid signed one. If a token is both stored and signed,
/// the stored level wins. Time: ms since 1970.
pub fn token_level(
    rules: &Rules,
    connect: &Connect<'_>,
    device: Option<&Device>,
    now_ms: i64,
) -> Result<DeviceLevel, TokenRefusal> {
    let login = LoginAttempt {
        uid: connect.uid,
        device_flag: connect.device_flag,
        signed_out_ms: device.map_or(0, |device| device.quit_ms),
        now_ms,
    };
    let stored_level = device
        .filter(|device| !connect.token.is_empty() && constant_time_eq(connect.token, &device.token))
        .map(|device| device.level);
    stored_level.map_or_else(|| rules.token_keys.verify_login(connect.token, &login), Ok)
}

/// Precise cause of a refusal, for operators. Clients only get the reason.
pub fn refusal_cause(
    rules: &Rules,
    credential: Credential,
    connect: &Connect<'_>,
    device: Option<&Device>,
    reason: Reason,
    now_ms: i64,
) -> Cause {
    if reason != Reason::AUTH_FAIL {
        return Cause::Unspecified;
    }
    match (credential, device) {
        (Credential::ManagerToken, _) if !constant_time_eq(connect.token, &rules.manager_token) => Cause::ManagerToken,
        (Credential::ManagerToken | Credential::None, _) => Cause::BadKey,
        _ if connect.token.is_empty() => Cause::NoToken,
        _ if token_level(rules, connect, device, now_ms).is_ok() => Cause::BadKey,
        _ if rules.token_keys.may_have_signed(connect.token) => Cause::SignedToken,
        (_, Some(device)) if !device.token.is_empty() => Cause::WrongToken,
        _ => Cause::TokenNotSet,
    }
}

/// Keys of a connection. All are empty if it is not encrypted.
#[derive(Debug, Default)]
pub struct KeyExchange {
    pub session_keys: Option<SessionKeys>,
    /// Public key of the server, for the CONNACK.
    pub server_key: String,
    /// Salt, for the CONNACK.
    pub salt: String,
}

/// Negotiates the session keys (check 5 of `docs/reference/client.md` §8.3).
///
/// # Errors
/// Reason 21 for an empty key, 2 for an unusable one, 15 if there are no random numbers.
pub fn negotiate_keys(rules: &Rules, connect: &Connect<'_>) -> Result<KeyExchange, Reason> {
    if connect.json || rules.disable_encryption {
        return Ok(KeyExchange::default());
    }
    let accepted = crypto::accept(connect.client_key).map_err(crypto::KeyError::reason)?;
    Ok(KeyExchange {
        session_keys: Some(accepted.keys),
        server_key: accepted.server_key,
        salt: accepted.salt.as_str().to_owned(),
    })
}

/// Compares secrets in a time that depends only on their lengths.
fn constant_time_eq(a: &str, b: &str) -> bool {
    a.len() == b.len() && std::hint::black_box(a.bytes().zip(b.bytes()).fold(0, |diff, (x, y)| diff | (x ^ y))) == 0
}

#[cfg(test)]
mod tests {
    use super::*;
    use wk_types::visitors::Visitors;
    use wk_types::{ConnId, DeviceFlag};

    const SECRET: &str = "0123456789abcdef0123456789abcdef";
    /// Signed with `SECRET`: `{"sub":"ann","flag":0,"level":1,"exp":4102444800,"iat":1000}`.
    const SIGNED_TOKEN: &str = "eyJhbGciOiJIUzI1NiIsInR5cCI6IkpXVCJ9.eyJzdWIiOiJhbm4iLCJmbGFnIjowLCJsZXZlbCI6MSwiZXhwIjo0MTAyNDQ0ODAwLCJpYXQiOjEwMDB9.nUEb42oEBoZijd0pZirhZkELRYtMrILLp5z9YputwxM";

    fn connect_item<'a>(uid: &'a str, token: &'a str) -> Connect<'a> {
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
            peer_addr: "",
            token_requirement: TokenRequirement::None,
        }
    }

    fn rules() -> Rules {
        Rules {
            token_policy: TokenPolicy {
                token_auth_on: true,
                visitors_on: true,
                visitors: Visitors::with_suffix("___vstr"),
            },
            manager_uid: "____manager".into(),
            manager_token: "secret".into(),
            token_keys: TokenKeys::new([SECRET]),
            disable_encryption: false,
            messages_per_second: 0,
            connections_per_user: 0,
        }
    }

    fn credential_of(rules: &Rules, uid: &str) -> Credential {
        required_credential(rules, &connect_item(uid, ""))
    }

    fn stored_device(token: &str) -> Device {
        Device { token: token.into(), level: DeviceLevel::MASTER, quit_ms: 0 }
    }

    #[test]
    fn token_is_checked_before_ban() {
        let rules = rules();
        let unrestricted = Restrictions::default();
        let banned = Restrictions { ban: true, ..Restrictions::default() };
        let row = stored_device("t");
        let check = |connect: &Connect<'_>, device: Option<&Device>, restrictions| {
            authenticate(&rules, required_credential(&rules, connect), connect, device, restrictions, 0)
        };
        assert_eq!(check(&connect_item("u", "t"), Some(&row), unrestricted), Ok(DeviceLevel::MASTER));
        assert_eq!(check(&connect_item("u", "x"), Some(&row), unrestricted), Err(Reason::AUTH_FAIL));
        assert_eq!(check(&connect_item("u", ""), Some(&stored_device("")), unrestricted), Err(Reason::AUTH_FAIL));
        assert_eq!(check(&connect_item("u", "t"), None, unrestricted), Err(Reason::AUTH_FAIL));
        // The token is checked before the ban.
        assert_eq!(check(&connect_item("u", "x"), Some(&row), banned), Err(Reason::AUTH_FAIL));
        assert_eq!(check(&connect_item("u", "t"), Some(&row), banned), Err(Reason::BAN));
        assert_eq!(check(&connect_item("____manager", "x"), None, unrestricted), Err(Reason::AUTH_FAIL));
        assert_eq!(check(&connect_item("____manager", "secret"), None, unrestricted), Ok(DeviceLevel::SLAVE));
        assert_eq!(check(&connect_item("a@b", "t"), Some(&row), unrestricted), Err(Reason::AUTH_FAIL));
    }

    #[test]
    fn signed_token_needs_no_row_and_is_revoked_by_quit() {
        let rules = rules();
        let expiry_ms = 4_102_444_800_000;
        let login_at = |uid, device: Option<&Device>, now_ms| {
            let connect = connect_item(uid, SIGNED_TOKEN);
            let verdict = authenticate(&rules, Credential::Token, &connect, device, Restrictions::default(), now_ms);
            verdict.map_err(|reason| refusal_cause(&rules, Credential::Token, &connect, device, reason, now_ms))
        };
        let quit = |quit_ms| Device { quit_ms, ..stored_device("other") };
        assert_eq!(login_at("ann", None, 0), Ok(DeviceLevel::MASTER));
        assert_eq!(login_at("ann", Some(&quit(1_000_000)), 0), Ok(DeviceLevel::MASTER));
        for refused in
            [login_at("ann", Some(&quit(1_000_001)), 0), login_at("ann", None, expiry_ms), login_at("ben", None, 0)]
        {
            assert_eq!(refused, Err(Cause::SignedToken));
        }
        assert_eq!(
            authenticate(
                &rules,
                Credential::Token,
                &connect_item("ann", "other"),
                Some(&quit(1)),
                Restrictions::default(),
                0
            ),
            Ok(DeviceLevel::MASTER)
        );
        // If a signed token is also stored, the stored level wins.
        let both = Device { level: DeviceLevel::SLAVE, ..stored_device(SIGNED_TOKEN) };
        assert_eq!(login_at("ann", Some(&both), 0), Ok(DeviceLevel::SLAVE));
    }

    #[test]
    fn required_credential_depends_on_uid_and_config() {
        let rules = rules();
        assert_eq!(
            [credential_of(&rules, "u"), credential_of(&rules, "____manager")],
            [Credential::Token, Credential::ManagerToken]
        );
        assert_eq!(credential_of(&rules, "v1___vstr"), Credential::TokenIfSet);
        let unset = Rules { manager_token: "".into(), ..rules.clone() };
        assert_eq!(credential_of(&unset, "____manager"), Credential::Token, "the uid alone does not authenticate");
        let disabled = Rules { token_policy: TokenPolicy::default(), ..rules };
        assert_eq!(
            [
                credential_of(&disabled, "u"),
                credential_of(&disabled, "v1___vstr"),
                credential_of(&disabled, "____manager")
            ],
            [Credential::None, Credential::None, Credential::ManagerToken]
        );
        let visitor = connect_item("v1___vstr", "");
        let banned = Restrictions { ban: true, ..Restrictions::default() };
        assert_eq!(
            authenticate(&disabled, Credential::None, &visitor, None, Restrictions::default(), 0),
            Ok(DeviceLevel::SLAVE)
        );
        assert_eq!(authenticate(&disabled, Credential::None, &visitor, None, banned, 0), Err(Reason::BAN));
    }

    #[test]
    fn stricter_requirement_of_gateway_and_worker_applies() {
        let strict = rules();
        let lax = Rules { token_policy: TokenPolicy::default(), ..rules() };
        for (rules, uid, token_requirement, expected) in [
            (&lax, "u", TokenRequirement::Always, Credential::Token),
            (&lax, "v1___vstr", TokenRequirement::IfSet, Credential::TokenIfSet),
            (&lax, "____manager", TokenRequirement::Always, Credential::ManagerToken),
            (&strict, "u", TokenRequirement::IfSet, Credential::Token),
            (&strict, "v1___vstr", TokenRequirement::Always, Credential::Token),
        ] {
            let connect = Connect { token_requirement, ..connect_item(uid, "") };
            assert_eq!(required_credential(rules, &connect), expected, "{uid} {token_requirement:?}");
        }
    }

    #[test]
    fn refusal_cause_is_specific() {
        let rules = rules();
        let cause_for = |uid, token, device: Option<&str>| {
            let device = device.map(stored_device);
            refusal_cause(
                &rules,
                credential_of(&rules, uid),
                &connect_item(uid, token),
                device.as_ref(),
                Reason::AUTH_FAIL,
                0,
            )
        };
        assert_eq!(cause_for("u", "", Some("t")), Cause::NoToken);
        assert_eq!(cause_for("u", "x", Some("t")), Cause::WrongToken);
        assert_eq!(
            (cause_for("u", "x", None), cause_for("u", "x", Some(""))),
            (Cause::TokenNotSet, Cause::TokenNotSet)
        );
        assert_eq!(
            (cause_for("u", "t", Some("t")), cause_for("____manager", "secret", None)),
            (Cause::BadKey, Cause::BadKey)
        );
        assert_eq!(cause_for("____manager", "x", None), Cause::ManagerToken);
        assert_eq!(
            super::refusal_cause(&rules, Credential::None, &connect_item("v1___vstr", ""), None, Reason::AUTH_FAIL, 0),
            Cause::BadKey
        );
        assert_eq!(
            super::refusal_cause(&rules, Credential::Token, &connect_item("u", "t"), None, Reason::BAN, 0),
            Cause::Unspecified
        );
    }

    #[test]
    fn keys_only_for_encrypted_connections() {
        let pair = crypto::KeyPair::generate().expect("random numbers");
        let public = pair.public_b64();
        let mut connect = connect_item("u", "");
        assert_eq!(negotiate_keys(&rules(), &connect).map(|_| ()), Err(Reason::CLIENT_KEY_IS_EMPTY));
        connect.client_key = "AAAA";
        assert_eq!(negotiate_keys(&rules(), &connect).map(|_| ()), Err(Reason::AUTH_FAIL));
        connect.client_key = &public;
        let exchange = negotiate_keys(&rules(), &connect).expect("a usable key");
        let salt = crypto::Salt::parse(&exchange.salt).expect("16 characters");
        assert_eq!(
            exchange.session_keys,
            Some(crypto::agree(&pair, &exchange.server_key, salt).expect("a usable key"))
        );
        connect.json = true;
        assert!(negotiate_keys(&rules(), &connect).expect("no keys needed").session_keys.is_none());
        connect.json = false;
        let disabled = Rules { disable_encryption: true, ..rules() };
        assert!(negotiate_keys(&disabled, &connect).expect("no keys needed").session_keys.is_none());
    }
}
