//! Runs the pods of `examples/services/kubernetes.yaml` as processes, as a kubelet would.
//!
//! Each start of a pod has a new loopback address, and a name server has those of the running pods.
//! Mount paths are below a folder of the pod, and ports are free ones. All else is from the file.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use serde::Deserialize as _;
use serde_json::Value;

use crate::child::KillOnDrop;
use crate::http::{Response, ask};
use crate::{Folders, text};

pub(super) const MANIFEST: &str = include_str!("../../../../../examples/services/kubernetes.yaml");

/// Addresses of the running pods, by their ordinal.
type PodAddresses = Mutex<BTreeMap<usize, Ipv4Addr>>;

/// Returns the document of a kind.
pub(super) fn document(kind: &str) -> Value {
    let documents = serde_yaml_ng::Deserializer::from_str(MANIFEST);
    let mut documents = documents.map(|document| Value::deserialize(document).unwrap());
    documents.find(|document| document["kind"] == kind).unwrap()
}

pub(super) fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// Answers queries for a headless service, until the addresses are dropped.
fn serve_names(socket: &UdpSocket, service: &str, addresses: &Weak<PodAddresses>) {
    socket.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    let mut query = [0; 512];
    while let Some(addresses) = addresses.upgrade() {
        let Ok((_len, client)) = socket.recv_from(&mut query) else { continue };
        // The question follows the header of 12 bytes: labels, a zero, the type and the class (RFC 1035).
        let end = 12 + query[12..].iter().position(|byte| *byte == 0).unwrap() + 5;
        let is_asked =
            query[13..][..query[12].into()] == *service.as_bytes() && query[end - 3] == 1;
        let found: Vec<_> = addresses.lock().values().copied().filter(|_| is_asked).collect();
        let mut response = query[..end].to_vec();
        let count = u8::try_from(found.len()).unwrap();
        response[2..12].copy_from_slice(&[0x85, 0x80, 0, 1, 0, count, 0, 0, 0, 0]);
        for address in found {
            response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4]);
            response.extend(address.octets());
        }
        socket.send_to(&response, client).unwrap();
    }
}

/// The pods of the stateful set.
pub(super) struct Pods {
    containers: Mutex<BTreeMap<usize, Vec<KillOnDrop>>>,
    addresses: Arc<PodAddresses>,
    template: Value,
    /// Free ports, by those of the file.
    ports: BTreeMap<String, String>,
    nameserver: String,
    /// Address of the pod that was started last.
    last_address: Mutex<Ipv4Addr>,
    folders: Folders,
}

impl Pods {
    /// Creates the identities by the commands in the file's comment. Their folders are the Secrets.
    pub(super) fn new(name: &str) -> Self {
        let template = document("StatefulSet")["spec"]["template"].clone();
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        // The port of the name server is free on all other addresses.
        let mesh = udp.local_addr().unwrap().port();
        let metrics = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let ports = items(&template["spec"]["containers"][0]["ports"]).iter().map(|port| {
            let free = if port["protocol"] == "UDP" { mesh } else { metrics };
            (port["containerPort"].to_string(), free.to_string())
        });
        let (ports, nameserver) = (ports.collect(), udp.local_addr().unwrap().to_string());
        let addresses = Arc::<PodAddresses>::default();
        let (served, service) = (Arc::downgrade(&addresses), document("Service"));
        std::thread::spawn(move || {
            serve_names(&udp, service["metadata"]["name"].as_str().unwrap(), &served);
        });
        let [high, low] = mesh.to_be_bytes();
        let last_address = Mutex::new(Ipv4Addr::new(127, high, low, 0));
        let (containers, folders) = (Mutex::default(), Folders::new(name));
        let pods =
            Self { containers, addresses, template, ports, nameserver, last_address, folders };
        pods.run_comment("macula init", "");
        pods.run_comment("identity delegate", "");
        pods
    }

    /// Runs the commands of the file's comment that have some words, with further arguments.
    pub(super) fn run_comment(&self, words: &str, more: &str) {
        let lines = MANIFEST.lines().filter_map(|line| line.strip_prefix("#     "));
        let lines: Vec<_> = lines.filter(|line| line.contains(words)).collect();
        assert!(!lines.is_empty(), "the comment has no command {words}");
        // `kubectl exec POD -- COMMAND` runs with the environment of the pod.
        let home = self.folders.at("pods/$2/data");
        let kubectl = format!("kubectl() {{ (export MACULA_HOME=\"{home}\"; shift 3; \"$@\"); }}");
        for line in lines {
            let line = self.with_free_ports(line);
            let mut shell = self.command("sh", &self.folders.path);
            let output =
                shell.args(["-ec", &format!("{kubectl}; {line} {more}")]).output().unwrap();
            assert!(output.status.success(), "{line}: {}", text(&output.stderr));
        }
    }

    fn with_free_ports(&self, text: &str) -> String {
        let replace =
            |text: String, (port, free)| text.replace(&format!(":{port}"), &format!(":{free}"));
        self.ports.iter().fold(text.to_owned(), replace)
    }

    /// Returns a command with nothing in its environment but the programs of the images.
    fn command(&self, program: &str, folder: &Path) -> Command {
        let macula = Path::new(env!("CARGO_BIN_EXE_macula")).parent().unwrap();
        let path = format!("{}:{}:/usr/bin:/bin", folder.join("bin").display(), macula.display());
        let mut command = Command::new(program);
        command
            .env_clear()
            .envs(crate::coverage_variable())
            .env("PATH", path)
            .current_dir(&self.folders.path);
        command
    }

    fn root(&self, pod: usize) -> PathBuf {
        self.folders.path.join(format!("pods/macula-{pod}"))
    }

    pub(super) fn socket(&self, pod: usize) -> PathBuf {
        self.root(pod).join("data/admin.sock")
    }

    /// Returns the command of a container, whose volumes are mounted.
    fn container(&self, pod: usize, address: Ipv4Addr, container: &Value) -> Command {
        let root = self.root(pod);
        for mount in items(&container["volumeMounts"]) {
            let path = root.join(mount["mountPath"].as_str().unwrap().trim_start_matches('/'));
            let mut volumes = items(&self.template["spec"]["volumes"]).iter();
            let Some(volume) = volumes.find(|volume| volume["name"] == mount["name"]) else {
                std::fs::create_dir_all(path).unwrap();
                continue;
            };
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            if !path.exists() {
                let secret = volume["secret"]["secretName"].as_str().unwrap();
                symlink(self.folders.path.join(secret), path).unwrap();
            }
        }
        let local = |value: &Value| {
            let value = value.as_str().unwrap().replace("$(POD_IP)", &address.to_string());
            let value = self.with_free_ports(&value);
            let marked = value.replace("/data", "\0/data").replace("/secrets", "\0/secrets");
            marked.replace('\0', root.to_str().unwrap())
        };
        let mut words = items(&container["command"]).iter().map(local);
        let mut command = self.command(&words.next().unwrap_or_else(|| "macula".to_owned()), &root);
        command.args(words).args(items(&container["args"]).iter().map(local));
        for variable in items(&container["env"]) {
            let source = &variable["valueFrom"];
            let value = if source["fieldRef"]["fieldPath"] == "status.podIP" {
                address.to_string()
            } else if let Some(file) = source["secretKeyRef"]["key"].as_str() {
                std::fs::read_to_string(self.folders.path.join(file)).unwrap()
            } else {
                local(&variable["value"])
            };
            command.env(variable["name"].as_str().unwrap(), value);
        }
        let log = File::options().create(true).append(true).open(root.join("log")).unwrap();
        command.env("MACULA_MESH__NAMESERVER", &self.nameserver).stdout(Stdio::null()).stderr(log);
        command
    }

    fn next_address(&self) -> Ipv4Addr {
        let mut last = self.last_address.lock();
        *last = Ipv4Addr::from_bits(last.to_bits() + 1);
        *last
    }

    /// Starts a pod of the workers, with a number above those of the voters. The name server does not have its address.
    pub(super) fn start_worker(&self, pod: usize) {
        let container = &document("Deployment")["spec"]["template"]["spec"]["containers"][0];
        let process = self.container(pod, self.next_address(), container).spawn().unwrap();
        self.containers.lock().insert(pod, vec![KillOnDrop(process)]);
    }

    /// Starts a pod at a new address.
    pub(super) fn start(&self, pod: usize) {
        let address = self.next_address();
        let hostname = self.root(pod).join("bin/hostname");
        if !hostname.exists() {
            std::fs::create_dir_all(hostname.parent().unwrap()).unwrap();
            std::fs::write(&hostname, format!("#!/bin/sh\necho macula-{pod}\n")).unwrap();
            std::fs::set_permissions(&hostname, std::fs::Permissions::from_mode(0o755)).unwrap();
        }
        self.addresses.lock().insert(pod, address);
        let spec = &self.template["spec"];
        for init in items(&spec["initContainers"]) {
            assert!(
                self.container(pod, address, init).status().unwrap().success(),
                "{}",
                self.logs()
            );
        }
        let spawn =
            |container| KillOnDrop(self.container(pod, address, container).spawn().unwrap());
        self.containers.lock().insert(pod, items(&spec["containers"]).iter().map(spawn).collect());
    }

    /// Deletes a pod in order, and waits for its end.
    pub(super) fn delete(&self, pod: usize) {
        let mut containers = self.containers.lock().remove(&pod).unwrap();
        for KillOnDrop(process) in &containers {
            let pid = rustix::process::Pid::from_child(process);
            rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
        }
        assert!(containers[0].0.wait().unwrap().success(), "{}", self.logs());
        self.addresses.lock().remove(&pod);
    }

    /// Kills a pod, which keeps its volume.
    pub(super) fn kill(&self, pod: usize) {
        let containers = self.containers.lock().remove(&pod);
        drop(containers);
        self.addresses.lock().remove(&pod);
    }

    /// Kills a pod, and removes its volume.
    pub(super) fn destroy(&self, pod: usize) {
        self.kill(pod);
        std::fs::remove_dir_all(self.root(pod).join("data")).unwrap();
    }

    fn get(&self, pod: usize, port: &Value, path: &Value) -> Option<Response> {
        let address = *self.addresses.lock().get(&pod)?;
        let ports = items(&self.template["spec"]["containers"][0]["ports"]);
        let named = ports.iter().find(|named| named["name"] == *port);
        let port = named.map_or_else(
            || port.as_str().unwrap().to_owned(),
            |named| named["containerPort"].to_string(),
        );
        Some(ask(
            &format!("{address}:{}", self.ports[&port]),
            "GET",
            path.as_str().unwrap(),
            &[],
            "",
        ))
    }

    /// Returns true if a probe of a pod succeeds.
    pub(super) fn probe(&self, pod: usize, name: &str) -> bool {
        let request = &self.template["spec"]["containers"][0][name]["httpGet"];
        self.get(pod, &request["port"], &request["path"]).is_some_and(|answer| answer.status == 200)
    }

    /// Reads the metrics of a pod as Prometheus does, by the annotations.
    pub(super) fn scrape(&self, pod: usize) -> String {
        let annotations = &self.template["metadata"]["annotations"];
        self.get(pod, &annotations["prometheus.io/port"], &annotations["prometheus.io/path"])
            .unwrap()
            .body
    }

    /// Returns the logs of all pods, for the message of a failure.
    pub(super) fn logs(&self) -> String {
        let log = |pod| {
            Some(format!(
                "macula-{pod}:\n{}",
                std::fs::read_to_string(self.root(pod).join("log")).ok()?
            ))
        };
        (0..7).filter_map(log).collect()
    }
}
