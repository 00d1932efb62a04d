//! Plays a container engine, so that the image's commands run as processes, with their real paths, ports and user.
//!
//! A container is a process in its own network, mount and PID namespaces. It sees this machine's files, with the
//! image's programs laid over them. The test's thread moves to a network namespace that stands for the host. Nothing is
//! built: the binary under test stands in for the Containerfile's build stage.

use super::Process;
use crate::namespaces::{Namespaces, ip};
use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use skink_tests::binary;
use skink_tests::cluster::wait_until;
use std::cell::RefCell;
use std::fs::{self, File};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{io, thread};
use tempfile::TempDir;

const CONTAINERFILE: &str = include_str!("../../../../shell/packaging/Containerfile");
const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
/// What an engine gives an image that sets no `PATH`.
const PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Returns the arguments of each such instruction in the stage `runtime`, on which both images are based.
fn instructions(name: &str) -> impl Iterator<Item = &'static str> {
    let (_, rest) = CONTAINERFILE.split_once(" AS runtime\n").unwrap();
    let (stage, _) = rest.split_once("\nFROM ").unwrap();
    stage.lines().filter_map(move |line| line.strip_prefix(name)?.strip_prefix(' '))
}

fn instruction(name: &str) -> &'static str {
    instructions(name).last().unwrap_or_else(|| panic!("the image has no {name}"))
}

/// Returns the JSON array at the end of an instruction.
fn command_of(name: &str) -> Vec<String> {
    let arguments = instruction(name);
    serde_json::from_str(&arguments[arguments.find('[').unwrap()..]).unwrap()
}

/// The options of `docker run`.
#[derive(Clone, Default)]
pub struct Options {
    /// 1 to 3, which gives the container the address 10.0.0.N.
    pub address: usize,
    /// `USER:GROUP`, or `None` for the image's.
    pub user: Option<String>,
    /// Empty for the image's.
    pub entrypoint: Vec<String>,
    /// Empty for the image's.
    pub command: Vec<String>,
    /// `NAME=value`.
    pub environment: Vec<String>,
    /// The host's folder, the path in the container, and whether it is read-only.
    pub volumes: Vec<(PathBuf, String, bool)>,
    /// The host's address and the container's port.
    pub ports: Vec<(SocketAddr, u16)>,
}

pub struct Engine {
    namespaces: Namespaces,
    /// Holds the image's files in `image`, the volumes, and `hosts`, which stands in for the engine's DNS.
    folder: TempDir,
}

impl Engine {
    /// Creates the image and the network. From then on, this thread and what it starts reach only that network.
    pub fn enter(test: &str) -> Engine {
        assert_eq!(instructions("ENV").count(), 0, "containers would need these variables");
        let (namespaces, folder) = (Namespaces::of_test(test), tempfile::tempdir().unwrap());
        let host = namespaces.of(0);
        ip(&format!("-n {host} link set lo up")).unwrap();
        ip(&format!("-n {host} addr add 10.0.0.254/24 dev bridge")).unwrap();
        let host = File::open(format!("/run/netns/{host}")).unwrap();
        move_into_link_name_space(host.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();

        let engine = Engine { namespaces, folder };
        let copies = instructions("COPY").filter_map(|copy| copy.split_once(' '));
        let scripts = copies.filter(|(source, target)| !source.starts_with("--from") && target.contains("/bin/"));
        let scripts = scripts.map(|(source, target)| (Path::new(REPOSITORY).join(source), target));
        for (source, target) in scripts.chain([(binary::skink().to_path_buf(), "/usr/bin/skink")]) {
            fs::create_dir_all(engine.in_image(target).parent().unwrap()).unwrap();
            fs::copy(source, engine.in_image(target)).unwrap();
        }
        for folder in ["/etc", instruction("VOLUME")] {
            fs::create_dir_all(engine.in_image(folder)).unwrap();
        }
        engine.set_names(&[]);
        engine
    }

    fn in_image(&self, path: &str) -> PathBuf {
        self.folder.path().join(format!("image{path}"))
    }

    /// Returns the folder of a named volume. If it is first mounted on the image's `VOLUME`, the image's user owns it.
    pub fn volume(&self, name: &str, target: &str) -> PathBuf {
        let folder = self.folder.path().join(format!("volume-{}", name.rsplit('/').next().unwrap()));
        if fs::create_dir(&folder).is_ok() && target == instruction("VOLUME") {
            let (user, group) = instruction("USER").split_once(':').unwrap();
            chown(&folder, user.parse().ok(), group.parse().ok()).unwrap();
        }
        folder
    }

    /// Replaces the names that containers can resolve. Each has the last number of an address.
    pub fn set_names(&self, names: &[(String, usize)]) {
        let lines: String = names.iter().map(|(name, address)| format!("10.0.0.{address} {name}\n")).collect();
        fs::write(self.folder.path().join("hosts"), lines).unwrap();
    }

    /// Starts a container, and waits until it has exited or its process 1 is the binary.
    pub fn run(&self, options: &Options) -> Container {
        let folder = self.folder.path().display();
        let mut mounts = Vec::new();
        for top in ["/etc", "/usr", "/var"] {
            mounts.push(format!("mount -t overlay -o 'lowerdir={folder}/image{top}:{top}' overlay {top}"));
        }
        mounts.push(format!("mount --bind '{folder}/hosts' /etc/hosts"));
        for (source, target, is_read_only) in &options.volumes {
            fs::create_dir_all(self.in_image(target)).unwrap();
            let mode = if *is_read_only { "ro" } else { "rw" };
            mounts.push(format!("mount --bind -o {mode} '{}' {target}", source.display()));
        }
        mounts.push("mount -t tmpfs tmpfs /dev/shm".into());

        let mut command = self.namespaces.command(options.address);
        command.args(["unshare", "--mount", "--pid", "--kill-child", "--mount-proc", "sh", "-ec"]);
        command.arg(format!("{}\nexec \"$@\"", mounts.join("\n"))).arg("sh");
        as_user(&mut command, options.user.as_deref(), &options.environment);
        match (options.entrypoint.is_empty(), options.command.is_empty()) {
            (true, true) => command.args(command_of("ENTRYPOINT")).args(command_of("CMD")),
            (true, false) => command.args(command_of("ENTRYPOINT")).args(&options.command),
            (false, _) => command.args(&options.entrypoint).args(&options.command),
        };
        let publish = |&(public, port)| PublishedPort::open(public, format!("10.0.0.{}:{port}", options.address));
        let container = Container {
            _ports: options.ports.iter().map(publish).collect(),
            process: RefCell::new(Process::start(&mut command)),
            environment: options.environment.clone(),
        };
        let is_binary = |pid| fs::read_link(format!("/proc/{pid}/exe")).is_ok_and(|path| path.ends_with("bin/skink"));
        let has_started = || container.exit_code().is_some() || container.first_process().is_some_and(is_binary);
        wait_until("the container's start", has_started, || container.log());
        container
    }
}

/// Appends a prefix that runs a program in the image's working directory, with only these variables.
fn as_user(command: &mut Command, user: Option<&str>, environment: &[String]) {
    let (user, group) = user.unwrap_or(instruction("USER")).split_once(':').unwrap();
    // A change of user clears the signal that ends the process with its parent.
    command.args(["setpriv", "--reuid", user, "--regid", group, "--clear-groups", "--pdeathsig", "KILL"]);
    command.args(["env", "-i", "--chdir", instruction("WORKDIR"), PATH]).args(environment);
}

/// A container, which is killed on drop.
pub struct Container {
    process: RefCell<Process>,
    environment: Vec<String>,
    _ports: Vec<PublishedPort>,
}

impl Container {
    /// Returns the host's ID for the container's process 1.
    fn first_process(&self) -> Option<i32> {
        let parent = self.process.borrow().child.id().to_string();
        let output = Command::new("pgrep").args(["--parent", &parent]).output().unwrap();
        String::from_utf8_lossy(&output.stdout).trim().parse().ok()
    }

    fn exit_code(&self) -> Option<i32> {
        self.process.borrow_mut().child.try_wait().unwrap().map(|status| status.code().unwrap_or(-1))
    }

    pub fn log(&self) -> String {
        fs::read_to_string(&self.process.borrow().log).unwrap()
    }

    /// Waits for the container's exit code.
    pub fn wait(&self) -> i32 {
        wait_until("the container's exit", || self.exit_code().is_some(), || self.log());
        self.exit_code().unwrap()
    }

    /// Sends a signal to process 1.
    pub fn signal(&self, signal: Signal) {
        kill_process(self.first_process().and_then(Pid::from_raw).unwrap(), signal).unwrap();
    }

    /// Runs a command as `docker exec` does, without the entrypoint. Returns whether it succeeded, and its output.
    pub fn exec(&self, arguments: &[impl AsRef<str>]) -> (bool, String) {
        let target = self.first_process().unwrap_or_else(|| panic!("the container has exited:\n{}", self.log()));
        let mut command = Command::new("nsenter");
        command.args(["--target", &target.to_string(), "--mount", "--net", "--pid"]).stdin(Stdio::null());
        as_user(&mut command, None, &self.environment);
        let output = command.args(arguments.iter().map(AsRef::as_ref)).output().unwrap();
        (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim().into())
    }

    /// Runs the image's health check once.
    pub fn health(&self) -> (bool, String) {
        self.exec(&command_of("HEALTHCHECK"))
    }

    pub fn wait_until_healthy(&self) {
        wait_until("a healthy container", || self.health().0, || self.health().1);
    }
}

/// Forwards connections from an address of the host to a container, until it is dropped.
struct PublishedPort(TcpListener);

impl PublishedPort {
    fn open(public: SocketAddr, private: String) -> PublishedPort {
        let listener = TcpListener::bind(public).unwrap();
        let port = PublishedPort(listener.try_clone().unwrap());
        thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                let Ok(server) = TcpStream::connect(&private) else { continue };
                relay(client.try_clone().unwrap(), server.try_clone().unwrap());
                relay(server, client);
            }
        });
        port
    }
}

fn relay(mut from: TcpStream, mut to: TcpStream) {
    thread::spawn(move || {
        // Either side may vanish at any time.
        let _ = io::copy(&mut from, &mut to);
        let _ = to.shutdown(Shutdown::Both);
    });
}

impl Drop for PublishedPort {
    fn drop(&mut self) {
        // This frees the port, and makes the thread's `accept` fail.
        let _ = rustix::net::shutdown(&self.0, rustix::net::Shutdown::Both);
    }
}
