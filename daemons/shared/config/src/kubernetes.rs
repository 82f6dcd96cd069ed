//! Recognizes the environment of a pod in Kubernetes.

use crate::env::Env;

/// Kubernetes sets a variable `<NAME>_SERVICE_HOST` for each Service in the namespace, and for its own API.
const SERVICE_HOST_SUFFIX: &str = "_SERVICE_HOST";

impl Env {
    /// True when this process runs in a pod. Other pods then reach all of its ports, published or not.
    pub fn is_kubernetes(&self) -> bool {
        self.get("KUBERNETES_SERVICE_HOST").is_some_and(|host| !host.is_empty())
    }

    /// True when Kubernetes has set the variable for a Service, such as `WK_PORT_5001_TCP` for the Service `wk`.
    pub(crate) fn is_service_var(&self, var: &str) -> bool {
        let services = self.iter().filter_map(|(name, _)| name.strip_suffix(SERVICE_HOST_SUFFIX));
        services.filter_map(|service| var.strip_prefix(service)).any(|rest| {
            matches!(rest, SERVICE_HOST_SUFFIX | "_PORT")
                || rest.starts_with("_PORT_")
                || rest.starts_with("_SERVICE_PORT")
        })
    }
}

/// True when the name has the form of a variable for a Service, whether or not that Service is known.
pub(crate) fn resembles_service_var(var: &str) -> bool {
    var.ends_with(SERVICE_HOST_SUFFIX) || var.ends_with("_PORT") || var.contains("_PORT_")
}

#[cfg(test)]
mod tests {
    use crate::{Env, Inputs, load};

    fn warnings(vars: &[(&str, &str)]) -> String {
        load(&Inputs { env: Env::from_pairs(vars.iter().copied()), ..Inputs::default() }).unwrap().warnings.join("\n")
    }

    #[test]
    fn variables_of_services_cause_no_warnings() {
        let names = "WK_SERVICE_HOST WK_SERVICE_PORT WK_SERVICE_PORT_API WK_PORT WK_PORT_5001_TCP \
            WK_PORT_5001_TCP_ADDR WK_MANAGER_SERVICE_HOST WK_MANAGER_PORT";
        let vars: Vec<_> = names.split(' ').map(|name| (name, "10.96.0.7")).collect();
        assert_eq!(warnings(&vars), warnings(&[]));
        assert!(warnings(&[("WK_PORT", "5001")]).contains("no effect: environment WK_PORT"), "there is no Service");
        for name in names.split(' ').chain(["WK_MQTT_PORT", "WK_MANAGERTOKEN_PORT_1_TCP"]) {
            let env = Env::from_pairs([(name, "1")]);
            assert!(load(&Inputs { env, strict: true, ..Inputs::default() }).is_ok(), "{name}");
        }
        let env = Env::from_pairs([&vars[..], &[("WK_MANAGER_TOKEN", "x")]].concat());
        assert!(load(&Inputs { env, ..Inputs::default() }).is_err());
    }
}
