//! The steps of the test: what operators do, and what happens to them.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::json;
use wk_testkit::client::{Client, Login};
use xtask::chart::ALL_OPTIONS;
use xtask::steps::{print_status, run_quiet, stdout_of};
use xtask::workspace::{VERSION, root};

use super::api::Api;
use super::helm_release::{notes, rollback, secret};
use super::installation::{Installation, REPLICAS, find_services};
use super::load::new_runtime;
use super::pods::{self, NAME, NODE_SELECTOR, kubectl, kubectl_command, pod_name};
use super::{pod_logs, rendered};
use crate::release::IMAGE_NAME;

const PAYLOAD: &str = "eyJ0eXBlIjoxLCJjb250ZW50IjoiaGkifQ==";
const DELETIONS: u32 = 30;
/// Longest pause of a sender while the number of pods changes.
const SCALING_PAUSE_MAX: Duration = Duration::from_secs(3);
/// Path of the settings in a pod.
const CONFIG_FILE: &str = "/etc/wukongim/config/wk.yaml";

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub(super) enum Step {
    /// The three requests of the README
    Readme,
    /// `/route` names a pod, which refuses a visitor without a token
    Visitor,
    /// Kubernetes accepts the optional objects
    Options,
    /// 3, 5, 3 and 5 pods, and a rollback to 3
    Scale,
    /// Pod 0 and then pod 2 lose their volumes
    LoseVolume,
    /// A rolling update to another tag, which keeps the secrets
    Update,
    /// All pods are deleted at once
    DeleteAll,
    /// A backup, and its restore into a new installation
    Restore,
    // It comes before `Token`, whose `kubectl rollout restart` would make the pods restart here.
    /// The claims grow, and no pod restarts
    GrowDisk,
    /// The token of the cluster is changed
    Token,
    /// A changed ConfigMap is reloaded without a restart
    Reload,
    /// An upgrade with a misspelt key is refused, and replaces no pod
    Mistake,
    /// While no pod can start, a scale-down is refused, and an upgrade repairs them
    Repair,
    /// 3, 1 and 3 pods
    Single,
    /// An upgrade in a namespace with a quota
    Quota,
    /// The API needs no token, and a scale-down still works
    WithoutToken,
    /// Rendered manifests are applied, as by Argo CD or kubectl
    Rendered,
    /// 30 random pods are deleted, one after the other
    DeletePods,
    /// Each line that a node has logged so far is a JSON object
    Logs,
}

impl Step {
    pub(super) fn run(self, installation: &mut Installation<'_>, seed: u64) -> anyhow::Result<()> {
        match self {
            Self::Readme => readme(&installation.services.api),
            Self::Visitor => visitor(&installation.services.api),
            Self::Options => options(installation),
            Self::Scale => scale(installation),
            Self::LoseVolume => [0, 2].into_iter().try_for_each(|ordinal| lose_volume(installation, ordinal)),
            Self::Update => update(installation),
            Self::DeleteAll => {
                let delete = || pods::delete(&["pods", NODE_SELECTOR]);
                installation.under_load("all pods at once", REPLICAS, delete).map(drop)
            }
            Self::Restore => restore(installation),
            Self::Token => change_token(installation),
            Self::Reload => reload(installation),
            Self::Mistake => mistake(installation),
            Self::Repair => repair(installation),
            Self::Single => single(installation),
            Self::Quota => quota(installation),
            Self::GrowDisk => grow_disk(installation),
            Self::WithoutToken => without_token(installation),
            Self::Rendered => {
                rendered::install_and_scale_down(installation.release)?;
                Installation::new(installation.release).map(|new| *installation = new)
            }
            Self::DeletePods => delete_pods(installation, seed),
            Self::Logs => pod_logs::check_json().map(|lines| print_status(&format!("        {lines} lines"))),
        }
    }
}

fn readme(api: &Api) -> anyhow::Result<()> {
    api.post("/channel", &json!({"channel_id": "g1", "channel_type": 2, "subscribers": ["ann", "ben"]}))?;
    api.post("/message/send", &json!({"from_uid": "ben", "channel_id": "g1", "channel_type": 2, "payload": PAYLOAD}))?;
    let request = json!({"login_uid": "ann", "channel_id": "g1", "channel_type": 2, "limit": 10});
    let history = api.post("/channel/messagesync", &request)?;
    ensure!(history["messages"][0]["payload"] == PAYLOAD, "the history is {history}");
    let stranger = Api { token: "wrong".into(), ..api.clone() };
    ensure!(stranger.post("/channel/messagesync", &request).is_err(), "the API accepts a wrong token");
    Ok(())
}

fn visitor(api: &Api) -> anyhow::Result<()> {
    let routes = api.post("/route/batch", &json!(["guest___vstr"]))?;
    let address = routes[0]["tcp_addr"].as_str().and_then(|text| text.parse::<SocketAddr>().ok());
    let address = address.with_context(|| format!("the routes are {routes}"))?;
    ensure!(pods::list()?.iter().any(|pod| pod.address == address.ip().to_string()), "{address} is no pod");
    let runtime = new_runtime()?;
    let log_in = |uid, token: &str| {
        runtime.block_on(Client::connect(address, &Login { token: token.into(), ..Login::new(uid) })).map(drop)
    };
    ensure!(log_in("guest___vstr", "").is_err(), "a visitor logs in without a token");
    api.post("/user/token", &json!({"uid": "known___vstr", "token": "issued", "device_flag": 0}))?;
    log_in("known___vstr", "issued")
}

/// Without the objects of the Prometheus Operator, which this cluster does not know.
fn options(installation: &Installation<'_>) -> anyhow::Result<()> {
    let values = root().join(ALL_OPTIONS);
    let settings = ["metrics.serviceMonitor=false", "fullnameOverride=options"];
    let file = tempfile::NamedTempFile::new()?;
    fs::write(&file, installation.release.render(&["--values", &values.to_string_lossy()], &settings)?)?;
    run_quiet(kubectl_command(&["create", "--dry-run=server", "--warnings-as-errors", "--filename"]).arg(file.path()))
}

fn scale(installation: &mut Installation<'_>) -> anyhow::Result<()> {
    let release = installation.release;
    let before = pod_uids()?;
    let mut longest = Duration::ZERO;
    for (name, replicas) in [("3 to 5", 5), ("5 to 3", 3), ("3 to 5 with the old volumes", 5)] {
        let upgrade = || release.upgrade(&[&format!("replicas={replicas}")]);
        longest = longest.max(installation.under_load(name, replicas, upgrade)?);
    }
    longest = longest.max(installation.under_load("5 to 3 by a rollback", REPLICAS, rollback)?);
    ensure!(pod_uids()? == before, "scaling has replaced a pod that stays");
    ensure!(longest <= SCALING_PAUSE_MAX, "a sender paused for {longest:.1?}; {SCALING_PAUSE_MAX:?} are allowed");
    Ok(())
}

/// The pause has no limit here, because the first pod restarts with another list of nodes.
fn single(installation: &mut Installation<'_>) -> anyhow::Result<()> {
    let release = installation.release;
    for (name, replicas) in [("3 to 1", 1), ("1 to 3", REPLICAS)] {
        installation.under_load(name, replicas, || {
            release.upgrade(&[&format!("replicas={replicas}")])?;
            pods::wait_updated(replicas, 0)
        })?;
    }
    Ok(())
}

fn lose_volume(installation: &mut Installation<'_>, ordinal: usize) -> anyhow::Result<()> {
    let pod = pod_name(ordinal);
    let claim = format!("persistentvolumeclaim/data-{pod}");
    let volume = || kubectl(&["get", &claim, "--output=jsonpath={.spec.volumeName}"]);
    let before = volume()?;
    let delete = || pods::delete(&[&claim, &format!("pod/{pod}")]);
    installation.under_load(&format!("volume of pod {ordinal}"), REPLICAS, delete)?;
    ensure!(volume()? != before, "{pod} still has its volume");
    Ok(())
}

/// Deletes the next pod as soon as all are ready, as a rolling update or an eviction would.
fn delete_pods(installation: &mut Installation<'_>, seed: u64) -> anyhow::Result<()> {
    let name = format!("{DELETIONS} deletions with seed {seed}");
    installation
        .under_load(&name, REPLICAS, || (1..=DELETIONS).try_for_each(|round| delete_random_pod(seed, round)))
        .map(drop)
}

fn delete_random_pod(seed: u64, round: u32) -> anyhow::Result<()> {
    let mut hasher = DefaultHasher::new();
    (seed, round).hash(&mut hasher);
    let pod = pod_name(usize::try_from(hasher.finish() % REPLICAS as u64)?);
    pods::delete(&["pod", &pod])?;
    pods::wait_ready(REPLICAS).with_context(|| format!("deletion {round}, of {pod}"))
}

fn update(installation: &mut Installation<'_>) -> anyhow::Result<()> {
    let images = ctr_images(&["list", "--quiet"])?;
    let image = images.lines().find(|name| name.ends_with(&format!("{IMAGE_NAME}:{VERSION}"))).context("no image")?;
    ctr_images(&["tag", "--force", image, &format!("{image}-next")])?;
    let release = installation.release;
    let before = read_secrets()?;
    installation.under_load("rolling update", REPLICAS, || {
        release.upgrade(&[&format!("image.tag={VERSION}-next")])?;
        wait_rolled()
    })?;
    ensure!(read_secrets()? == before, "the upgrade has changed the secrets");
    Ok(())
}

fn ctr_images(args: &[&str]) -> anyhow::Result<String> {
    stdout_of(Command::new("ctr").args(["--namespace", "k8s.io", "images"]).args(args))
}

fn read_secrets() -> anyhow::Result<String> {
    kubectl(&["get", "secret", NAME, "--output=jsonpath={.data}"])
}

fn change_token(installation: &mut Installation<'_>) -> anyhow::Result<()> {
    let old = secret("clusterToken")?;
    let new: String = old.chars().rev().collect();
    let phases = [format!("{old}\n{new}"), format!("{new}\n{old}"), new.clone()];
    installation.under_load("new token", REPLICAS, || phases.iter().try_for_each(|tokens| roll_with_tokens(tokens)))?;
    installation.release.upgrade(&[])?;
    ensure!(secret("clusterToken")? == new, "an upgrade has undone the change");
    Ok(())
}

fn roll_with_tokens(tokens: &str) -> anyhow::Result<()> {
    let patch = json!({"stringData": {"clusterToken": tokens}});
    kubectl(&["patch", "secret", NAME, "--patch", &patch.to_string()])?;
    kubectl(&["rollout", "restart", "statefulset", NAME])?;
    wait_rolled()
}

fn reload(installation: &mut Installation<'_>) -> anyhow::Result<()> {
    let release = installation.release;
    release.upgrade(&["restartOnConfigChange=false"])?;
    wait_rolled()?;
    let before = pod_uids()?;
    let address = format!("reload-{}.example.com:5100", installation.recordings.len());
    installation.under_load("reload", REPLICAS, || {
        release.upgrade(&[&format!("config.external.tcpAddr={address}")])?;
        (0..REPLICAS).map(pod_name).try_for_each(|pod| reload_pod(&pod, &address))
    })?;
    ensure!(pod_uids()? == before, "a pod was replaced");
    release.upgrade(&["restartOnConfigChange=true"])?;
    wait_rolled()
}

/// Waits until the pod's file has the new `address`, and applies it.
fn reload_pod(pod: &str, address: &str) -> anyhow::Result<()> {
    let exec = |command: &[&str]| kubectl(&[&["exec", pod, "--"], command].concat());
    pods::wait_for(|| {
        let is_current = exec(&["cat", CONFIG_FILE])?.contains(address);
        Ok(if is_current { None } else { Some("the file is old".into()) })
    })?;
    exec(&["wkctl", "reload", "--apply"])?;
    let route = exec(&["sh", "-c", "wget -qO- --header \"token: $(cat $WK_MANAGERTOKEN_FILE)\" localhost:5001/route"])?;
    ensure!(route.contains(address), "{pod} has not applied the change: {route}");
    Ok(())
}

fn mistake(installation: &Installation<'_>) -> anyhow::Result<()> {
    let before = pod_uids()?;
    ensure!(installation.release.upgrade(&["config.tokenAuthOm=false"]).is_err(), "a misspelt key is accepted");
    let reason = kubectl(&["logs", &format!("job/{NAME}-check")])?;
    ensure!(reason.contains("tokenAuthOn"), "the check has failed with {reason}");
    ensure!(pod_uids()? == before, "a pod was replaced");
    installation.release.upgrade(&[])
}

/// No machine has the requested CPUs, so each new pod stays pending. In the end no node runs.
fn repair(installation: &mut Installation<'_>) -> anyhow::Result<()> {
    let release = installation.release;
    release.upgrade(&["resources.requests.cpu=1000"])?;
    wait_pending(&pod_name(2))?;
    pods::delete(&["pod", &pod_name(1)])?;
    pods::delete(&["pod", &pod_name(0)])?;
    wait_pending(&pod_name(0))?;
    ensure!(release.upgrade(&["replicas=2"]).is_err(), "a broken cluster was scaled down");
    let reason = kubectl(&["logs", &format!("job/{NAME}-scale-down")])?;
    ensure!(reason.contains("is not ready"), "the scale-down has failed with {reason}");
    release.upgrade(&["replicas=3", "resources.requests.cpu=100m"])?;
    // Kubernetes replaces the next pod only when the last one is ready, which needs a majority.
    pods::delete(&["pods", NODE_SELECTOR])?;
    pods::wait_updated(REPLICAS, 0)?;
    installation.under_load("after the repair", REPLICAS, || Ok(())).map(drop)
}

fn wait_pending(pod: &str) -> anyhow::Result<()> {
    pods::wait_for(|| {
        let phase = kubectl(&["get", "pod", pod, "--ignore-not-found", "--output=jsonpath={.status.phase}"])?;
        Ok(if phase == "Pending" { None } else { Some(format!("{pod} is not pending")) })
    })
}

fn restore(installation: &mut Installation<'_>) -> anyhow::Result<()> {
    let release = installation.release;
    let backup = tempfile::NamedTempFile::new()?;
    // The backup must have the messages of this run, and may have some of the next.
    installation.under_load("before the backup", REPLICAS, || Ok(()))?;
    let in_backup = installation.recordings.len();
    installation.under_load("backup", REPLICAS, || {
        run_quiet(kubectl_command(&["exec", &pod_name(0), "--", "wkctl", "backup", "-"]).stdout(backup.reopen()?))
    })?;
    installation.recordings.truncate(in_backup);
    release.install(&["restore=true"])?;
    let pod = format!("{NAME}-restore");
    let restore = ["exec", "-i", &pod, "--", "wkctl", "restore", "--config", CONFIG_FILE, "-"];
    stdout_of(kubectl_command(&restore).stdin(File::open(&backup)?))?;
    release.upgrade(&["restore=false"])?;
    pods::wait_ready(REPLICAS)?;
    installation.services = find_services()?;
    installation.under_load("after the restore", REPLICAS, || Ok(())).map(drop)
}

fn quota(installation: &Installation<'_>) -> anyhow::Result<()> {
    kubectl(&["create", "quota", NAME, "--hard=limits.cpu=8,limits.memory=16Gi,requests.cpu=8,requests.memory=16Gi"])?;
    kubectl(&["wait", "quota", NAME, "--for=jsonpath={.status.used.limits\\.cpu}"])?;
    installation.release.upgrade(&[])?;
    kubectl(&["delete", "quota", NAME]).map(drop)
}

/// Runs the commands that Helm prints. Local volumes have no driver that resizes them, so only the claims change.
fn grow_disk(installation: &mut Installation<'_>) -> anyhow::Result<()> {
    let release = installation.release;
    let before = pod_uids()?;
    installation.under_load("larger claims", REPLICAS, || {
        release.upgrade(&["persistence.size=50Gi"])?;
        let notes = notes()?;
        let (_, commands) = notes.split_once("one at a time.").with_context(|| format!("Helm says {notes}"))?;
        run_quiet(Command::new("sh").args(["-ec", commands]))?;
        release.upgrade(&[])?;
        pods::wait_updated(REPLICAS, REPLICAS)
    })?;
    let sizes = kubectl(&["get", "statefulset,pvc", "--output=jsonpath={.items[*].spec..requests.storage}"])?;
    ensure!(sizes.split(' ').all(|size| size == "50Gi"), "the template and the claims have {sizes}");
    ensure!(pod_uids()? == before, "a pod was replaced");
    Ok(())
}

/// This cluster does not enforce the NetworkPolicy.
fn without_token(installation: &mut Installation<'_>) -> anyhow::Result<()> {
    let release = installation.release;
    let backend = Api { token: String::new(), ..installation.services.api.clone() };
    let password = json!({"stringData": {"managerPassword": "a \"quoted\" \\ 密码 7Kq2"}});
    kubectl(&["patch", "secret", NAME, "--patch", &password.to_string()])?;
    // The hook of the second upgrade removes a node while the pods still have no token.
    for (is_open, replicas) in [(true, REPLICAS + 1), (false, REPLICAS)] {
        let settings = format!("apiWithoutToken={is_open},networkPolicy.enabled={is_open},replicas={replicas}");
        installation.under_load(&settings, replicas, || {
            release.upgrade(&[&settings])?;
            pods::wait_updated(replicas, REPLICAS - 1)
        })?;
        let response = backend.post("/user/token", &json!({"uid": "new", "token": "issued", "device_flag": 0}));
        ensure!(response.is_ok() == is_open, "with {settings}, a request without a token gets {response:?}");
        let removal = backend.post("/cluster/nodes/remove", &json!({"address": "nobody:11110"}));
        ensure!(removal.is_err(), "with {settings}, anybody may remove nodes");
    }
    Ok(())
}

/// Waits for the end of a rolling update, which may take only one pod away at a time.
fn wait_rolled() -> anyhow::Result<()> {
    pods::wait_updated(REPLICAS, REPLICAS - 1)
}

fn pod_uids() -> anyhow::Result<Vec<String>> {
    Ok(pods::list()?.into_iter().map(|pod| pod.uid).collect())
}
