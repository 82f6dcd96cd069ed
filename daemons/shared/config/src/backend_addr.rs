//! Validates the addresses of backends, with the parsers of the clients that call them.

/// True for a URL that the HTTP client can call.
pub fn is_http_url(text: &str) -> bool {
    has_http_scheme(text) && url::Url::parse(text).is_ok_and(|url| url.has_host())
}

/// True for a `host:port` that the gRPC client can call.
pub fn is_grpc_addr(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    !host.is_empty()
        && !host.contains(['/', '@'])
        && port.parse::<u16>().is_ok()
        && format!("http://{text}").parse::<http::Uri>().is_ok()
}

pub(crate) fn has_http_scheme(text: &str) -> bool {
    let scheme = text.split_once("://").map_or("", |(scheme, _)| scheme);
    ["http", "https"].iter().any(|known| scheme.eq_ignore_ascii_case(known))
}

#[cfg(test)]
mod tests {
    use crate::{Inputs, load};

    #[test]
    fn refuses_addresses_with_which_a_daemon_cannot_start() {
        for (key, template) in [
            ("webhook.httpAddr", "webhook: {httpAddr: 'http://HOST'}"),
            ("webhook.grpcAddr", "webhook: {grpcAddr: 'HOST:1'}"),
            ("webhook.endpoints.1.url", "webhook: {endpoints: [{name: a, url: 'https://HOST/a'}]}"),
            ("webhook.endpoints.1.url", "webhook: {endpoints: [{name: a, url: 'grpc://HOST:1'}]}"),
            ("agent.webhook.httpAddr", "agent: {webhook: {httpAddr: 'http://HOST'}}"),
            ("datasource.addr", "datasource: {addr: 'http://HOST'}"),
            ("hooks.beforeSend.url", "hooks: {beforeSend: {url: 'http://HOST'}}"),
            ("proxyProtocol.trusted", "proxyProtocol: {trusted: ['HOST']}"),
        ] {
            let refused_keys = |host: &str| -> Vec<String> {
                let result =
                    load(&Inputs { file: Some(("w.yaml", &template.replace("HOST", host))), ..Inputs::default() });
                result.err().unwrap_or_default().problems.into_iter().map(|problem| problem.key).collect()
            };
            assert_eq!(refused_keys("10.0.0.1"), [""; 0]);
            assert_eq!(refused_keys("bad host"), [key]);
            assert_eq!(refused_keys("[::1"), [key]);
        }
    }

    #[test]
    fn only_warns_about_addresses_that_fail_after_the_start() {
        let text = "alerts: {receivers: [{name: a, url: 'http://bad host'}]}\ntrace: {prometheusApiUrl: 'bad host'}";
        let warnings = load(&Inputs { file: Some(("w.yaml", text)), ..Inputs::default() }).unwrap().warnings.concat();
        assert!(warnings.contains("alerts.receivers.1.url"), "{warnings}");
        assert!(warnings.contains("prometheusApiUrl"), "{warnings}");
        assert!(!warnings.contains("bad host"), "{warnings}");
    }
}
