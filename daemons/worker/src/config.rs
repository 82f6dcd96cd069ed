//! Converts the configuration into the rules of each pool.

use wk_config::{Config, Secret};
use wk_link::TokenPolicy;
use wk_os::clock::millis;
use wk_token::UserTokenKeys;
use wk_types::visitors::Visitors;

use crate::channel;
use crate::channel::hooks::BeforeSendConfig;
use crate::limits::HOOK_GRACE_MS;
use crate::push::retry::RetryPolicy;
use crate::user::login;

pub fn user_rules(config: &Config) -> login::Rules {
    login::Rules {
        token_policy: TokenPolicy {
            token_auth_on: config.token_auth_on,
            visitors_on: config.customer_service.visitors_on,
            visitors: Visitors::with_suffix(&config.customer_service.visitors_suffix),
        },
        manager_uid: config.manager_uid.as_str().into(),
        manager_token: config.manager_token.expose().into(),
        token_keys: UserTokenKeys::new(config.clients.secret.iter().map(Secret::expose)),
        disable_encryption: config.disable_encryption,
        messages_per_second: config.limits.messages_per_second,
        connections_per_user: config.limits.connections_per_user as usize,
    }
}

pub fn channel_rules(config: &Config) -> channel::handler::Rules {
    let runtime = &config.channel_runtime;
    channel::handler::Rules {
        person_allowlist_disabled: config.whitelist_off_of_person,
        conversations_on: config.conversation.on,
        before_send: before_send_hook(&config.hooks.before_send),
        datasource_enabled: !config.datasource.pull.is_empty(),
        plugins_required: !config.plugin.required.is_empty(),
        sheds_load: config.limits.shed_load,
        incarnation: 0,
        bug: None,
        tag_expire_ms: millis(config.tag.expire),
        idle_ttl_ms: millis(runtime.idle),
        channels_max: config.cached_channels_max(),
        batch_messages_max: usize::try_from(runtime.batch_messages).unwrap_or(usize::MAX),
        batch_bytes_max: usize::try_from(runtime.batch_bytes.0).unwrap_or(usize::MAX),
    }
}

fn before_send_hook(hook: &wk_config::BeforeSend) -> Option<BeforeSendConfig> {
    if hook.url.is_empty() {
        return None;
    }
    Some(BeforeSendConfig {
        channel_types: hook.channel_types.clone(),
        timeout_ms: millis(hook.timeout) + HOOK_GRACE_MS,
        allow_on_timeout: hook.on_timeout == wk_config::OnTimeout::Allow,
    })
}

pub fn retry_policy(config: &Config) -> RetryPolicy {
    RetryPolicy {
        interval_ms: millis(config.message_retry.interval),
        scan_interval_ms: millis(config.message_retry.scan_interval),
        resends_max: config.message_retry.max_count,
        suspend_after_ms: config.webhook.offline_delay().map(millis),
    }
}

#[cfg(test)]
mod tests {
    use wk_config::events::{MSG_OFFLINE, USER_ONLINE_STATUS};
    use wk_testkit::reload::assert_readers_declared;
    use wk_types::{Daemon, Pool};

    use super::*;

    #[test]
    fn everybody_needs_a_token_by_default() {
        let policy = user_rules(&Config::default()).token_policy;
        for uid in ["ann", "v1___vstr"] {
            assert_eq!(policy.requirement(uid), wk_link::TokenRequirement::Always, "{uid}");
        }
    }

    #[test]
    fn defaults_match_the_original_server() {
        let config = Config::default();
        assert!(channel_rules(&config).person_allowlist_disabled);
        let policy = retry_policy(&config);
        assert_eq!((policy.interval_ms, policy.scan_interval_ms, policy.resends_max), (60_000, 30_000, 5));
    }

    #[test]
    fn reload_reaches_every_key_that_is_read() {
        let sections = |file: &Config| {
            let subscribers = [MSG_OFFLINE, USER_ONLINE_STATUS].map(|event| file.webhook.subscribers(event));
            (format!("{subscribers:?}"), (file.links.batches, file.links.batch_items))
        };
        assert_readers_declared(Daemon::Worker(Pool::User), |file| {
            (user_rules(file), file.conversation.on, sections(file))
        });
        assert_readers_declared(Daemon::Worker(Pool::Channel), |file| {
            (channel_rules(file), (file.links.batches, file.links.batch_items))
        });
        assert_readers_declared(Daemon::Worker(Pool::Push), |file| (retry_policy(file), sections(file)));
    }
}
