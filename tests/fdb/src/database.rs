//! `FDBDatabase`: the store in this process, or a connection to the server that a cluster file
//! names.

use std::{
    collections::BTreeMap,
    ffi::{CStr, c_char},
    io::{BufReader, Write as _},
    net::{SocketAddr, TcpStream},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering::Relaxed},
        mpsc::{Receiver, Sender, channel},
    },
    thread,
    time::Duration,
};

use crate::{
    COMMIT_UNKNOWN, CONNECTION_STRING_INVALID, Code, FUTURE_VERSION, NO_CLUSTER_FILE,
    messages::{Fields, Reply, Request},
    network, store,
};

/// With the store in this process, one in this many requests runs on the network thread. If all
/// did, tests would mostly wait for threads.
const ON_THREAD_ONE_IN: u32 = 16;
/// The pause between two attempts to reach the server.
const CONNECT_EVERY: Duration = Duration::from_millis(50);

/// Gets the reply to a request.
type Done = Box<dyn FnOnce(Result<Reply, Code>) + Send>;

/// `None` stands for the store in this process.
#[derive(Clone)]
pub(crate) struct Database(Option<Sender<(Request, Done)>>);

impl Database {
    pub(crate) fn ask(
        &self,
        request: Request,
        done: impl FnOnce(Result<Reply, Code>) + Send + 'static,
    ) {
        static ASKED: AtomicU32 = AtomicU32::new(0);
        if let Some(server) = &self.0 {
            let _ended = server.send((request, Box::new(done))).is_err();
            return;
        }
        let work = move || done(store::with(|store| request.run(store)));
        if ASKED.fetch_add(1, Relaxed).is_multiple_of(ON_THREAD_ONE_IN) {
            network::run(work)
        } else {
            work()
        }
    }
}

/// The requests of one connection that have no reply yet, each with its error if the connection
/// breaks. `None` after that.
type Waiting = Arc<Mutex<Option<BTreeMap<u64, (Done, Code)>>>>;

/// Sends requests until the database is destroyed.
fn send_all(address: SocketAddr, requests: &Receiver<(Request, Done)>) {
    let mut connection: Option<(TcpStream, Waiting)> = None;
    for (id, (request, done)) in (0..).zip(requests) {
        let is_open =
            |(_, waiting): &(TcpStream, Waiting)| waiting.lock().is_ok_and(|it| it.is_some());
        let (mut stream, waiting) = connection
            .take()
            .filter(is_open)
            .unwrap_or_else(|| connect(address));
        let error = if matches!(request, Request::Commit { .. }) {
            COMMIT_UNKNOWN
        } else {
            FUTURE_VERSION
        };
        match waiting.lock().as_deref_mut() {
            Ok(Some(waiting)) => drop(waiting.insert(id, (done, error))),
            _ => network::run(move || done(Err(error))),
        }
        // The reader finds out if the connection has broken.
        let _broken = stream
            .write_all(&Fields::of_request(id, request).to_bytes())
            .is_err();
        connection = Some((stream, waiting));
    }
}

fn connect(address: SocketAddr) -> (TcpStream, Waiting) {
    let (stream, reader) = loop {
        let connected = TcpStream::connect(address)
            .and_then(|it| Ok((it.set_nodelay(true)?, it.try_clone()?, it)));
        match connected {
            Ok(((), reader, stream)) => break (stream, reader),
            Err(_) => thread::sleep(CONNECT_EVERY),
        }
    };
    let waiting: Waiting = Arc::new(Mutex::new(Some(BTreeMap::new())));
    let theirs = waiting.clone();
    thread::spawn(move || {
        let (mut reader, lock) = (BufReader::new(reader), || {
            theirs.lock().expect("nothing panics with this lock")
        });
        while let Some((id, reply)) = Fields::read(&mut reader).ok().and_then(Fields::into_reply) {
            if let Some((done, _)) = lock().as_mut().and_then(|waiting| waiting.remove(&id)) {
                network::run(move || done(reply));
            }
        }
        for (done, error) in lock().take().unwrap_or_default().into_values() {
            network::run(move || done(Err(error)));
        }
    });
    (stream, waiting)
}

fn open(cluster_file: &str) -> Result<Database, Code> {
    if cluster_file.is_empty() {
        return Ok(Database(None));
    }
    let text = std::fs::read_to_string(cluster_file).map_err(|_| NO_CLUSTER_FILE)?;
    let address = text
        .trim()
        .split_once('@')
        .and_then(|(_, address)| address.parse().ok());
    let (address, (sender, requests)) = (address.ok_or(CONNECTION_STRING_INVALID)?, channel());
    thread::spawn(move || send_all(address, &requests));
    Ok(Database(Some(sender)))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fdb_create_database(
    cluster_file: *const c_char,
    out: *mut *mut Database,
) -> Code {
    network::watch_exit();
    // SAFETY: the caller gives a string of C, or null.
    let path = (!cluster_file.is_null())
        .then(|| unsafe { CStr::from_ptr(cluster_file) }.to_string_lossy());
    match open(&path.unwrap_or_default()) {
        // SAFETY: the caller gives a valid pointer.
        Ok(database) => unsafe { *out = Box::into_raw(Box::new(database)) },
        Err(code) => return code,
    }
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fdb_database_destroy(database: *mut Database) {
    // SAFETY: the pointer was created above, and this is its last use.
    drop(unsafe { Box::from_raw(database) });
}
