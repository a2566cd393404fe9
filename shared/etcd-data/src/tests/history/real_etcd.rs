//! Compares the replay with the watch of a real etcd.
//!
//! This needs `etcd` on the PATH, for example from the Debian package etcd-server.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};

use super::{Change, Random, changes, database, log, replay};

/// Only a test that fails waits this long.
const PATIENCE: Duration = Duration::from_secs(120);
const MEMBERS: [usize; 3] = [0, 1, 2];
const KILLS: usize = 3;

/// The process of a member. Dropping it sends SIGKILL.
struct Running(Child);

impl Running {
    fn start(member: usize, data: &Path) -> Self {
        let [client, peer] = [member, member + 3].map(|port| format!("http://{}", address(port)));
        let cluster = MEMBERS.map(|other| format!("{other}=http://{}", address(other + 3)));
        let mut etcd = Command::new("etcd");
        etcd.arg("--data-dir").arg(data);
        etcd.args(["--name", &member.to_string(), "--initial-cluster", &cluster.join(",")]);
        etcd.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        etcd.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        etcd.args(["--heartbeat-interval", "50", "--election-timeout", "500"]);
        Self(etcd.stderr(Stdio::null()).spawn().unwrap())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

/// This process has a loopback address of its own, so that nobody takes the port of a killed member.
fn address(port: usize) -> String {
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    format!("127.{}.{middle}.{low}:{}", high + 1, 23790 + port)
}

/// Sends a request to etcd's JSON gateway, and returns its responses. There are none if it fails or takes too long.
fn send(member: usize, path: &str, request: &Value, timeout: Duration) -> impl Iterator<Item = Value> + use<> {
    let body = request.to_string();
    let text = format!("POST /v3/{path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    let stream = TcpStream::connect(address(member)).and_then(|mut stream| {
        stream.set_read_timeout(Some(timeout))?;
        stream.write_all(text.as_bytes())?;
        Ok(BufReader::new(stream))
    });
    let lines = stream.into_iter().flat_map(BufRead::lines).map_while(Result::ok);
    lines
        .filter_map(|line| serde_json::from_str::<Value>(&line).ok())
        .filter(|response| response.get("header").or(response.get("result")).is_some())
}

fn wait_for<T>(mut attempt: impl FnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        if let Some(result) = attempt() {
            return result;
        }
        assert!(began.elapsed() < PATIENCE, "etcd makes no progress");
        thread::sleep(Duration::from_millis(20));
    }
}

/// Repeats a request until it succeeds.
fn call(member: usize, path: &str, request: &Value) -> Value {
    wait_for(|| send(member, path, request, PATIENCE).next())
}

fn number(text: &Value) -> u64 {
    text.as_str().unwrap().parse().unwrap()
}

fn status(member: usize) -> Value {
    call(member, "maintenance/status", &json!({}))
}

/// Waits until a member has all changes so far in its database file, and returns its revision.
fn settle(member: usize) -> u64 {
    let response = call(member, "kv/range", &json!({"key": "AA=="}));
    call(member, "maintenance/hash", &json!({}));
    number(&response["header"]["revision"])
}

/// All changes after the first revision, up to the last one.
fn watch(first: u64, last: u64) -> Vec<Change> {
    let request = json!({"create_request": {"key": "AA==", "range_end": "AA==", "start_revision": first + 1}});
    let decode = |text: &Value| BASE64_STANDARD.decode(text.as_str().unwrap_or("")).unwrap();
    let mut seen: Vec<Change> = Vec::new();
    for response in send(0, "watch", &request, PATIENCE) {
        for event in response["result"]["events"].as_array().into_iter().flatten() {
            let value = (event["type"] != "DELETE").then(|| decode(&event["kv"]["value"]));
            seen.push((number(&event["kv"]["mod_revision"]), decode(&event["kv"]["key"]), value));
        }
        if seen.last().is_some_and(|change| change.0 >= last) {
            break;
        }
    }
    seen.retain(|change| change.0 <= last);
    seen
}

/// Makes requests about so few keys and leases that they meet each other. etcd refuses many of them.
struct Client {
    random: Random,
    /// The ids of the latest leases. Each may be revoked or unknown, but is never granted later.
    ///
    /// If it were, a killed etcd 3.4 could apply a put that it had refused for lack of that lease, because it stores a
    /// grant without noting its index. So etcd chooses the ids, as it does for Kubernetes.
    leases: [u64; 4],
}

impl Client {
    /// Sends a random request, and returns its path if it has succeeded.
    fn send_random(&mut self, member: usize, timeout: Duration) -> Option<&'static str> {
        let (path, request) = self.request();
        let response = send(member, path, &request, timeout).next()?;
        if path == "lease/grant" {
            self.leases.rotate_right(1);
            self.leases[0] = number(&response["ID"]);
        }
        Some(path)
    }

    fn request(&mut self) -> (&'static str, Value) {
        match self.random.below(16) {
            0 | 1 => ("lease/grant", json!({"TTL": 36000})),
            2 => ("lease/revoke", json!({"ID": self.lease()})),
            3 => ("kv/deleterange", self.range()),
            4..10 => ("kv/txn", self.transaction(2)),
            _ => ("kv/put", self.put()),
        }
    }

    fn lease(&mut self) -> String {
        self.random.choose(&self.leases).to_string()
    }

    fn lease_or_none(&mut self) -> String {
        if self.random.below(5) == 0 { "0".to_owned() } else { self.lease() }
    }

    fn range(&mut self) -> Value {
        let first = self.random.below(40);
        let key = |number| BASE64_STANDARD.encode(format!("/{number:02}"));
        let end = if self.random.below(2) == 0 { key(first + self.random.below(5)) } else { String::new() };
        json!({"key": key(first), "range_end": end})
    }

    fn value(&mut self) -> String {
        BASE64_STANDARD.encode(self.random.next().to_string().repeat(self.random.below(4)))
    }

    fn put(&mut self) -> Value {
        let key = self.range()["key"].take();
        let value = self.value();
        match self.random.below(8) {
            0 => json!({"key": key, "ignore_value": true, "lease": self.lease_or_none()}),
            1 => json!({"key": key, "value": value, "ignore_lease": true}),
            2 | 3 => json!({"key": key, "value": value, "lease": self.lease()}),
            _ => json!({"key": key, "value": value}),
        }
    }

    fn transaction(&mut self, depth: usize) -> Value {
        let conditions: Vec<_> = (0..self.random.below(3)).map(|_| self.condition()).collect();
        let [success, failure]: [Vec<_>; 2] =
            [(); 2].map(|()| (0..self.random.below(4)).map(|_| self.operation(depth)).collect());
        json!({"compare": conditions, "success": success, "failure": failure})
    }

    fn operation(&mut self, depth: usize) -> Value {
        match self.random.below(6) {
            0 | 1 if depth > 0 => json!({"request_txn": self.transaction(depth - 1)}),
            2 => json!({"request_delete_range": self.range()}),
            3 => json!({"request_range": self.range()}),
            _ => json!({"request_put": self.put()}),
        }
    }

    fn condition(&mut self) -> Value {
        let revision = self.random.below(2) * self.random.below(1000);
        let (target, field, value) = match self.random.below(5) {
            0 => ("VERSION", "version", json!(self.random.below(4))),
            1 => ("CREATE", "create_revision", json!(revision)),
            2 => ("MOD", "mod_revision", json!(revision)),
            3 => ("LEASE", "lease", json!(self.lease_or_none())),
            _ => ("VALUE", "value", json!(self.value())),
        };
        let mut condition = self.range();
        condition["result"] = json!(self.random.choose(&["EQUAL", "GREATER", "LESS", "NOT_EQUAL"]));
        condition["target"] = json!(target);
        condition[field] = value;
        condition
    }
}

/// Sends random requests for as long as somebody has `is_wanted`. Returns the kinds that have succeeded.
fn keep_busy(member: usize, leases: [u64; 4], is_wanted: &Weak<()>) -> BTreeSet<&'static str> {
    let mut client = Client { random: Random(member as u64), leases };
    let mut succeeded = BTreeSet::new();
    while is_wanted.strong_count() > 0 {
        if let Some(path) = client.send_random(member, Duration::from_millis(300)) {
            succeeded.insert(path);
        } else {
            thread::sleep(Duration::from_millis(5));
        }
    }
    succeeded
}

/// Grants a lease while it has a key, and again when it is revoked. No member may be started afterwards.
fn reuse_lease_id(member: usize) {
    let grant = ("lease/grant", json!({"ID": 5, "TTL": 36000}));
    let put = ("kv/put", json!({"key": BASE64_STANDARD.encode("/leased"), "lease": 5}));
    let revoke = ("lease/revoke", json!({"ID": 5}));
    settle(member);
    for (path, request) in [&grant, &put, &grant, &revoke, &put, &grant, &put] {
        send(member, path, request, PATIENCE).next();
    }
}

#[test]
fn three_members_whose_leaders_are_killed_have_the_changes_that_a_watch_sees() {
    if Command::new("etcd").arg("--version").output().is_err() {
        let may_skip = !std::env::var("ETCD_BACKUP_NO_SKIPS").is_ok_and(|value| value == "1");
        assert!(may_skip, "etcd isn't installed, and ETCD_BACKUP_NO_SKIPS=1");
        return eprintln!("skipped: etcd is missing. To install it: apt install etcd-server");
    }
    let directory = tempfile::tempdir().unwrap();
    let data: [PathBuf; 3] = MEMBERS.map(|member| directory.path().join(member.to_string()));
    let start = |member: usize| Some(Running::start(member, &data[member]));
    let mut running = MEMBERS.map(start);

    let mut client = Client { random: Random(3), leases: [1, 2, 3, 4] };
    settle(0);
    for _ in 0..100 {
        client.send_random(0, PATIENCE);
    }
    let first = MEMBERS.map(settle)[0];
    running[0] = None;
    let base = database(&data[0]);
    running[0] = start(0);
    let history_of = |member: usize| replay(&base, &database(&data[member]), &log(&data[member])).unwrap();

    let is_wanted = Arc::new(());
    let clients = MEMBERS.map(|member| {
        let is_wanted = Arc::downgrade(&is_wanted);
        thread::spawn(move || keep_busy(member, client.leases, &is_wanted))
    });
    let wait_for_changes = |member| {
        let revision = || number(&status(member)["header"]["revision"]);
        let wanted = revision() + 60;
        wait_for(|| (revision() >= wanted).then_some(()));
    };
    let is_leader = |member: &usize| {
        let status = status(*member);
        status["leader"] == status["header"]["member_id"]
    };
    let mut histories = Vec::new();
    for _ in 0..KILLS {
        let leader = wait_for(|| MEMBERS.into_iter().find(is_leader));
        wait_for_changes(leader);
        running[leader] = None;
        // Its files are now as in a snapshot under load.
        histories.push(history_of(leader));
        wait_for_changes((leader + 1) % 3);
        running[leader] = start(leader);
    }
    drop(is_wanted);
    let succeeded = clients.into_iter().flat_map(|client| client.join().unwrap());
    assert_eq!(succeeded.collect::<BTreeSet<_>>().len(), 5);
    reuse_lease_id(0);

    let last = MEMBERS.map(settle)[0];
    let seen = watch(first, last);
    assert!(last >= first + 180 && seen.last().unwrap().0 == last);
    drop(running);
    histories.extend(MEMBERS.map(history_of));
    for (number, history) in histories.iter().enumerate() {
        let end = last.min(*history.revisions().end());
        assert!(number < KILLS || end == last);
        let ours = changes(history);
        let [ours, seen] = [&ours, &seen].map(|all| &all[..all.partition_point(|change| change.0 <= end)]);
        assert_eq!(ours.iter().zip(seen).find(|(ours, seen)| ours != seen), None);
        assert_eq!(ours.len(), seen.len());
    }
}
