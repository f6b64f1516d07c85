//! Bindings for the parts of librados and librbd that an image needs (include/rados/librados.h, include/rbd/librbd.h).

#![allow(unsafe_code)]

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::io;
use std::ptr::{null, null_mut};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use block::DetachedBuf;
use libloading::Library;

use crate::rbd::ImageAddress;

type Handle = *mut c_void;
type CStrPtr = *const c_char;

/// The timeout for connecting to the monitors, in seconds.
const MOUNT_TIMEOUT: &CStr = c"8";
const THICK_PROVISION: c_int = 1;
/// The maximum number of configuration options of an image.
const OPTIONS_MAX: usize = 1024;
/// The maximum number of clients that have an image open.
const WATCHERS_MAX: usize = 1024;
/// The space for an image's ID, or for one field of all holders of a lock.
const TEXT_BYTES: usize = 4096;
/// Tells apart the locks of one client, which takes only one.
const COOKIE: &CStr = c"pool";

#[repr(C)]
#[derive(Clone, Copy)]
struct Watcher {
    address: *mut c_char,
    id: i64,
    cookie: u64,
}

#[repr(C)]
#[derive(Clone, Copy)]
struct ConfigOption {
    name: *mut c_char,
    value: *mut c_char,
    source: c_int,
}

macro_rules! functions {
    ($($name:ident($($argument:ty),*) $(-> $result:ty)?;)*) => {
        struct Functions {
            $($name: unsafe extern "C" fn($($argument),*) $(-> $result)?,)*
        }

        impl Functions {
            fn load(library: &'static Library) -> Result<Functions, libloading::Error> {
                // SAFETY: each function has the type that the headers declare, and the library is never unloaded.
                Ok(unsafe { Functions { $($name: *library.get(stringify!($name).as_bytes())?,)* } })
            }
        }
    };
}

functions! {
    rados_create2(*mut Handle, CStrPtr, CStrPtr, u64) -> c_int;
    rados_conf_parse_env(Handle, CStrPtr) -> c_int;
    rados_conf_read_file(Handle, CStrPtr) -> c_int;
    rados_conf_set(Handle, CStrPtr, CStrPtr) -> c_int;
    rados_connect(Handle) -> c_int;
    rados_shutdown(Handle);
    rados_get_instance_id(Handle) -> u64;
    rados_wait_for_latest_osdmap(Handle) -> c_int;
    rados_mon_command(Handle, *const CStrPtr, usize, CStrPtr, usize, *mut Handle, *mut usize, *mut Handle, *mut usize) -> c_int;
    rados_lock_exclusive(Handle, CStrPtr, CStrPtr, CStrPtr, CStrPtr, *mut libc::timeval, u8) -> c_int;
    rados_unlock(Handle, CStrPtr, CStrPtr, CStrPtr) -> c_int;
    rados_break_lock(Handle, CStrPtr, CStrPtr, CStrPtr, CStrPtr) -> c_int;
    rados_list_lockers(
        Handle, CStrPtr, CStrPtr, *mut c_int, *mut u8, *mut usize, *mut u8, *mut usize, *mut u8, *mut usize, *mut u8, *mut usize
    ) -> isize;
    rados_ioctx_create(Handle, CStrPtr, *mut Handle) -> c_int;
    rados_ioctx_set_namespace(Handle, CStrPtr);
    rados_ioctx_destroy(Handle);
    rados_append(Handle, CStrPtr, *const u8, usize) -> c_int;
    rados_read(Handle, CStrPtr, *mut u8, usize, u64) -> c_int;
    rbd_open(Handle, CStrPtr, *mut Handle, CStrPtr) -> c_int;
    rbd_open_read_only(Handle, CStrPtr, *mut Handle, CStrPtr) -> c_int;
    rbd_read(Handle, u64, usize, *mut u8) -> isize;
    rbd_close(Handle) -> c_int;
    rbd_get_old_format(Handle, *mut u8) -> c_int;
    rbd_get_id(Handle, *mut u8, usize) -> c_int;
    rbd_watchers_list(Handle, *mut Watcher, *mut usize) -> c_int;
    rbd_watchers_list_cleanup(*mut Watcher, usize);
    rbd_get_size(Handle, *mut u64) -> c_int;
    rbd_config_image_list(Handle, *mut ConfigOption, *mut c_int) -> c_int;
    rbd_config_image_list_cleanup(*mut ConfigOption, c_int);
    rbd_update_watch(Handle, *mut u64, extern "C" fn(*mut c_void), *mut c_void) -> c_int;
    rbd_update_unwatch(Handle, u64) -> c_int;
    rbd_aio_create_completion(*mut c_void, extern "C" fn(Handle, *mut c_void), *mut Handle) -> c_int;
    rbd_aio_get_return_value(Handle) -> isize;
    rbd_aio_release(Handle);
    rbd_aio_readv(Handle, *const libc::iovec, c_int, u64, Handle) -> c_int;
    rbd_aio_writev(Handle, *const libc::iovec, c_int, u64, Handle) -> c_int;
    rbd_aio_discard(Handle, u64, u64, Handle) -> c_int;
    rbd_aio_write_zeroes(Handle, u64, usize, Handle, c_int, c_int) -> c_int;
    rbd_aio_flush(Handle, Handle) -> c_int;
}

/// Loads librbd, and with it librados, on which it depends. A failure is not cached, so a library that is installed later is
/// found.
fn functions() -> io::Result<&'static Functions> {
    static LIBRARY: OnceLock<Library> = OnceLock::new();
    static FUNCTIONS: OnceLock<Functions> = OnceLock::new();

    if let Some(functions) = FUNCTIONS.get() {
        return Ok(functions);
    }

    let load_error = |e| {
        io::Error::other(format!(
            "cannot load librbd: {e}; install the librbd1 package from Ceph 16 or later"
        ))
    };

    // SAFETY: loading runs the library's constructors, as in any program that links it.
    let library = unsafe { Library::new("librbd.so.1") }.map_err(load_error)?;
    let functions = Functions::load(LIBRARY.get_or_init(|| library)).map_err(load_error)?;
    Ok(FUNCTIONS.get_or_init(|| functions))
}

fn check(code: c_int, context: impl FnOnce() -> String) -> io::Result<()> {
    if code >= 0 {
        return Ok(());
    }

    let error = io::Error::from_raw_os_error(code.saturating_neg());
    Err(io::Error::new(error.kind(), format!("{}: {error}", context())))
}

/// The strings in a buffer, each of which ends with a zero.
fn strings(buffer: &[u8]) -> impl Iterator<Item = String> {
    buffer.split(|byte| *byte == 0).map(|text| String::from_utf8_lossy(text).into_owned())
}

/// A client that watches or locks an image.
pub(crate) struct Client {
    /// Such as `client.4157`.
    pub name: String,
    /// Such as `10.0.0.1:0/2871290133`, where the last number tells apart the clients of one host.
    pub address: String,
    cookie: String,
}

type UpdateCallback = Box<dyn Fn() + Send + Sync>;

/// An open image with its own client. Everything but [`Image::start`] blocks until the cluster replies, including a drop.
pub(crate) struct Image {
    f: &'static Functions,
    cluster: Handle,
    pool: Handle,
    image: Handle,
    watch: Option<(u64, Box<UpdateCallback>)>,
    /// The name of the object that has the image's locks.
    header: CString,
    /// The lock that this client has requested.
    lock: OnceLock<&'static CStr>,
}

// SAFETY: the libraries' handles are not tied to a thread.
unsafe impl Send for Image {}
// SAFETY: several threads may use the libraries' handles concurrently.
unsafe impl Sync for Image {}

/// An I/O operation on an image.
pub(crate) enum ImageOp {
    Read(Vec<DetachedBuf>),
    Write(Arc<Vec<DetachedBuf>>),
    Discard(u64),
    Zeroes { len: u64, unmap: bool },
    Flush,
}

/// A callback that receives the operation and librbd's result, on any thread.
pub(crate) type CompletionCallback = Box<dyn FnOnce(ImageOp, isize) + Send>;

/// Everything that librbd may access until the call completes.
struct InFlightOp {
    f: &'static Functions,
    op: ImageOp,
    vectors: Vec<libc::iovec>,
    done: CompletionCallback,
}

extern "C" fn on_completion(completion: Handle, in_flight: *mut c_void) {
    // SAFETY: this is the box that `start` leaked, and librbd invokes the callback only once.
    let InFlightOp { f, op, done, .. } = *unsafe { Box::from_raw(in_flight.cast::<InFlightOp>()) };

    // SAFETY: the completion is valid until it is released, which its callback is allowed to do.
    let result = unsafe {
        let result = (f.rbd_aio_get_return_value)(completion);
        (f.rbd_aio_release)(completion);
        result
    };

    done(op, result);
}

extern "C" fn on_image_update(watcher: *mut c_void) {
    // SAFETY: the image keeps the watcher until the watch has ended.
    (unsafe { &*watcher.cast::<UpdateCallback>() })();
}

impl Image {
    /// Connects a new client to the image's pool. With `timeout`, librados gives up on requests, although they may still be executed.
    fn open_pool(address: &ImageAddress, timeout: Option<Duration>) -> io::Result<Image> {
        let f = functions()?;
        let mut this = Image {
            f,
            cluster: null_mut(),
            pool: null_mut(),
            image: null_mut(),
            watch: None,
            header: CString::default(),
            lock: OnceLock::new(),
        };
        this.connect(address, timeout)?;

        let (pool, namespace) = (CString::new(&*address.pool)?, CString::new(&*address.namespace)?);

        // SAFETY: the client is connected, and the strings outlive the calls.
        unsafe {
            check((f.rados_ioctx_create)(this.cluster, pool.as_ptr(), &raw mut this.pool), || {
                format!("cannot open pool {}", address.pool)
            })?;
            (f.rados_ioctx_set_namespace)(this.pool, namespace.as_ptr());
        }

        Ok(this)
    }

    /// Opens the image. `watcher` is called when its size may have changed.
    pub fn open(address: &ImageAddress, watcher: UpdateCallback) -> io::Result<Image> {
        let mut this = Image::open_pool(address, None)?;
        let f = this.f;

        let ImageAddress { image, snapshot, .. } = address;
        let name = CString::new(&**image)?;
        let snap = snapshot.as_deref().map(CString::new).transpose()?;
        let snap_name = snap.as_deref().map_or(null(), CStr::as_ptr);
        let mut watcher = Box::new(watcher);
        let mut watch = 0;

        // SAFETY: each handle comes from the preceding call, the strings outlive the calls, and the watcher outlives the watch.
        unsafe {
            let mut opened = null_mut();
            check((f.rbd_open)(this.pool, name.as_ptr(), &raw mut opened, snap_name), || match snapshot {
                Some(snapshot) => format!("cannot open snapshot {snapshot} of image {image}"),
                None => format!("cannot open image {image}"),
            })?;

            this.image = opened;
            let code =
                (f.rbd_update_watch)(this.image, &raw mut watch, on_image_update, (&raw mut *watcher).cast());
            check(code, || "cannot watch the image".into())?;
        }

        this.watch = Some((watch, watcher));
        this.header = this.header_name(image)?;
        this.require_cache_disabled()?;
        Ok(this)
    }

    fn header_name(&self, image: &str) -> io::Result<CString> {
        let context = || "cannot read the image's ID".to_owned();
        let mut is_old_format = 0;
        let mut id = [0; TEXT_BYTES];

        // SAFETY: the image is open, and the variable outlives the call.
        check(unsafe { (self.f.rbd_get_old_format)(self.image, &raw mut is_old_format) }, context)?;
        if is_old_format != 0 {
            return Ok(CString::new(format!("{image}.rbd"))?);
        }

        // SAFETY: the image is open, and the buffer has the given length.
        check(unsafe { (self.f.rbd_get_id)(self.image, id.as_mut_ptr(), id.len()) }, context)?;
        Ok(CString::new(format!("rbd_header.{}", String::from_iter(strings(&id).take(1))))?)
    }

    fn connect(
        &mut self,
        ImageAddress { conf, id, cluster, .. }: &ImageAddress,
        timeout: Option<Duration>,
    ) -> io::Result<()> {
        let f = self.f;
        let name = CString::new(&**cluster)?;
        let client = CString::new(format!("client.{id}"))?;
        let file = conf.as_deref().map(CString::new).transpose()?;

        // A client that writes to the image has no timeout here, because a request that has timed out may still be executed.
        let seconds = CString::new(timeout.map_or(0, |timeout| timeout.as_secs().max(1)).to_string())?;
        let settings = [
            (c"rbd_cache", c"false"),
            (c"rbd_persistent_cache_mode", c"disabled"),
            (c"rbd_non_blocking_aio", c"true"),
            (c"rados_osd_op_timeout", seconds.as_c_str()),
            (c"client_mount_timeout", if timeout.is_some() { seconds.as_c_str() } else { MOUNT_TIMEOUT }),
        ];

        // SAFETY: the first call creates the handle, and the strings outlive the calls.
        unsafe {
            check((f.rados_create2)(&raw mut self.cluster, name.as_ptr(), client.as_ptr(), 0), || {
                format!("client.{id}")
            })?;
            check((f.rados_conf_parse_env)(self.cluster, null()), || "CEPH_ARGS".into())?;

            let code = (f.rados_conf_read_file)(self.cluster, file.as_deref().map_or(null(), CStr::as_ptr));
            check(code, || conf.clone().unwrap_or_else(|| format!("/etc/ceph/{cluster}.conf")))?;

            for (key, value) in settings {
                check((f.rados_conf_set)(self.cluster, key.as_ptr(), value.as_ptr()), || {
                    format!("cannot set {key:?}")
                })?;
            }

            let code = (f.rados_connect)(self.cluster);
            check(code, || match -code {
                libc::ETIMEDOUT => "none of the cluster's monitors responds".into(),
                libc::EACCES | libc::EPERM | libc::EOPNOTSUPP => {
                    format!("the cluster rejected client.{id} (is its keyring installed?)")
                }
                libc::ENOENT => format!("cannot find the keyring of client.{id}, or a monitor address"),
                _ => format!("cannot connect to the cluster as client.{id}"),
            })
        }
    }

    /// Fails if caching is enabled, which is possible because pool and image settings override the client's.
    fn require_cache_disabled(&self) -> io::Result<()> {
        let mut options = vec![ConfigOption { name: null_mut(), value: null_mut(), source: 0 }; OPTIONS_MAX];
        let mut count = OPTIONS_MAX as c_int;

        // SAFETY: `options` has space for `count` entries. librbd reports how many it filled, and their strings are valid until
        // the cleanup.
        let found = unsafe {
            let code = (self.f.rbd_config_image_list)(self.image, options.as_mut_ptr(), &raw mut count);
            check(code, || "cannot read the image's settings".into())?;

            let found = options.iter().take(count as usize).find_map(|option| {
                let name = CStr::from_ptr(option.name);
                let value = CStr::from_ptr(option.value);
                let caches = (name == c"rbd_cache" && value != c"false" && value != c"0")
                    || (name == c"rbd_persistent_cache_mode" && value != c"disabled");

                caches.then(|| name.to_string_lossy().into_owned())
            });

            (self.f.rbd_config_image_list_cleanup)(options.as_mut_ptr(), count);
            found
        };

        found.map_or(Ok(()), |name| {
            Err(io::Error::other(format!(
                "{name} is set on the image or its pool, so acknowledged writes would exist only in this process; unset it with `rbd \
                 config image remove` or `rbd config pool remove`"
            )))
        })
    }

    pub fn size(&self) -> io::Result<u64> {
        let mut bytes = 0;

        // SAFETY: the image is open, and `bytes` outlives the call.
        check(unsafe { (self.f.rbd_get_size)(self.image, &raw mut bytes) }, || {
            "cannot read the image's size".into()
        })?;
        Ok(bytes)
    }

    pub fn client_name(&self) -> String {
        // SAFETY: the client is connected.
        format!("client.{}", unsafe { (self.f.rados_get_instance_id)(self.cluster) })
    }

    pub fn watchers(&self) -> io::Result<Vec<Client>> {
        let mut watchers = vec![Watcher { address: null_mut(), id: 0, cookie: 0 }; WATCHERS_MAX];
        let mut count = WATCHERS_MAX;

        // SAFETY: `watchers` has space for `count` entries. librbd reports how many it filled, and their strings are valid until
        // the cleanup.
        unsafe {
            let code = (self.f.rbd_watchers_list)(self.image, watchers.as_mut_ptr(), &raw mut count);
            check(code, || "cannot list the image's clients".into())?;

            let clients = Vec::from_iter(watchers.iter().take(count).map(|watcher| Client {
                name: format!("client.{}", watcher.id),
                address: CStr::from_ptr(watcher.address).to_string_lossy().into_owned(),
                cookie: watcher.cookie.to_string(),
            }));

            (self.f.rbd_watchers_list_cleanup)(watchers.as_mut_ptr(), count);
            Ok(clients)
        }
    }

    pub fn lockers(&self, lock: &CStr) -> io::Result<Vec<Client>> {
        let [mut tag, mut names, mut cookies, mut addresses] = [(); 4].map(|()| vec![0; TEXT_BYTES]);
        let [mut tag_len, mut names_len, mut cookies_len, mut addresses_len] = [TEXT_BYTES; 4];
        let mut is_exclusive = 0;

        // SAFETY: each buffer has the given length, and everything outlives the call.
        let count = unsafe {
            (self.f.rados_list_lockers)(
                self.pool,
                self.header.as_ptr(),
                lock.as_ptr(),
                &raw mut is_exclusive,
                tag.as_mut_ptr(),
                &raw mut tag_len,
                names.as_mut_ptr(),
                &raw mut names_len,
                cookies.as_mut_ptr(),
                &raw mut cookies_len,
                addresses.as_mut_ptr(),
                &raw mut addresses_len,
            )
        };
        check(count as c_int, || "cannot list the image's locks".into())?;

        let fields = strings(&names).zip(strings(&addresses)).zip(strings(&cookies)).take(count as usize);
        Ok(fields.map(|((name, address), cookie)| Client { name, address, cookie }).collect())
    }

    /// Takes a lock until the image is closed. Fails if another client has it.
    pub fn lock(&self, lock: &'static CStr) -> io::Result<()> {
        let requested = self.lock.get_or_init(|| lock);
        debug_assert_eq!(*requested, lock, "only one lock is released");

        // SAFETY: the strings outlive the call. Without a duration, the lock does not expire.
        let code = unsafe {
            let header = self.header.as_ptr();
            (self.f.rados_lock_exclusive)(
                self.pool,
                header,
                lock.as_ptr(),
                COOKIE.as_ptr(),
                c"".as_ptr(),
                null_mut(),
                0,
            )
        };

        let is_already_held = code == -libc::EEXIST;
        check(if is_already_held { 0 } else { code }, || "cannot take the image's lock".into())
    }

    pub fn break_lock(&self, lock: &CStr, holder: &Client) -> io::Result<()> {
        let name = CString::new(&*holder.name)?;
        let cookie = CString::new(&*holder.cookie)?;

        // SAFETY: the strings outlive the call.
        let code = unsafe {
            (self.f.rados_break_lock)(
                self.pool,
                self.header.as_ptr(),
                lock.as_ptr(),
                name.as_ptr(),
                cookie.as_ptr(),
            )
        };

        let was_released = code == -libc::ENOENT;
        check(if was_released { 0 } else { code }, || format!("cannot break the lock of {}", holder.address))
    }

    pub fn blocklist(&self, address: &str, seconds: u32) -> io::Result<()> {
        let command = CString::new(format!(
            r#"{{"prefix": "osd blocklist", "blocklistop": "add", "addr": "{address}", "expire": {seconds}.0}}"#
        ))?;
        let commands = [command.as_ptr()];

        // SAFETY: the command outlives the call, and librados skips the outputs that are null.
        let code = unsafe {
            (self.f.rados_mon_command)(
                self.cluster,
                commands.as_ptr(),
                1,
                c"".as_ptr(),
                0,
                null_mut(),
                null_mut(),
                null_mut(),
                null_mut(),
            )
        };
        check(code, || format!("cannot blocklist {address} (does this client have `mon 'profile rbd'`?)"))
    }

    pub fn wait_for_latest_map(&self) -> io::Result<()> {
        // SAFETY: the client is connected.
        check(unsafe { (self.f.rados_wait_for_latest_osdmap)(self.cluster) }, || {
            "cannot get the OSD map".into()
        })
    }

    /// Starts `op` at `offset` asynchronously.
    pub fn start(&self, offset: u64, mut op: ImageOp, done: CompletionCallback) {
        let vector = |base: *mut u8, iov_len| libc::iovec { iov_base: base.cast(), iov_len };
        let vectors: Vec<libc::iovec> = match &mut op {
            ImageOp::Read(bufs) => bufs.iter_mut().map(|buf| vector(buf.as_mut_ptr(), buf.len())).collect(),
            ImageOp::Write(bufs) => {
                bufs.iter().map(|buf| vector(buf.as_ptr().cast_mut(), buf.len())).collect()
            }
            _ => Vec::new(),
        };

        let f = self.f;
        let image = self.image;
        let mut completion = null_mut();
        let in_flight = Box::into_raw(Box::new(InFlightOp { f, op, vectors, done }));

        // SAFETY: the box owns the iovecs and their buffers until `on_completion` takes it, and is not accessed here once a call has
        // started. librbd only reads the buffers of a write. A rejected call has no callback, so this function still owns the
        // box.
        unsafe {
            let mut code =
                (f.rbd_aio_create_completion)(in_flight.cast(), on_completion, &raw mut completion);
            if code >= 0 {
                let iovecs = (*in_flight).vectors.as_ptr();
                let count = (*in_flight).vectors.len() as c_int;
                code = match (*in_flight).op {
                    ImageOp::Read(_) => (f.rbd_aio_readv)(image, iovecs, count, offset, completion),
                    ImageOp::Write(_) => (f.rbd_aio_writev)(image, iovecs, count, offset, completion),
                    ImageOp::Discard(len) => (f.rbd_aio_discard)(image, offset, len, completion),
                    ImageOp::Zeroes { len, unmap } => {
                        let flags = if unmap { 0 } else { THICK_PROVISION };
                        (f.rbd_aio_write_zeroes)(image, offset, len as usize, completion, flags, 0)
                    }
                    ImageOp::Flush => (f.rbd_aio_flush)(image, completion),
                };

                if code < 0 {
                    (f.rbd_aio_release)(completion);
                }
            }

            if code < 0 {
                let InFlightOp { op, done, .. } = *Box::from_raw(in_flight);
                done(op, code as isize);
            }
        }
    }
}

/// A short-lived client of an image's pool. Ceph does not list it as a user of the image.
pub(crate) struct PoolClient(Image);

impl PoolClient {
    pub fn connect(address: &ImageAddress, timeout: Duration) -> io::Result<PoolClient> {
        Image::open_pool(address, Some(timeout)).map(PoolClient)
    }

    pub fn read_image(&mut self, image: &str, offset: u64) -> io::Result<()> {
        let Image { f, pool, image: handle, .. } = &mut self.0;
        debug_assert!(handle.is_null(), "a client opens only one image");
        let name = CString::new(image)?;
        let mut opened = null_mut();
        let mut sector = [0; 512];

        // SAFETY: the pool is open, the string outlives the call, and the buffer has the given length.
        unsafe {
            let code = (f.rbd_open_read_only)(*pool, name.as_ptr(), &raw mut opened, null());
            check(code, || format!("cannot open image {image}"))?;
            *handle = opened;

            let code = (f.rbd_read)(opened, offset, sector.len(), sector.as_mut_ptr());
            check(code as c_int, || format!("cannot read image {image}"))
        }
    }

    /// Blocklists an address that no client can have, for a second.
    pub fn try_blocklisting(&self) -> io::Result<()> {
        self.0.blocklist("0.0.0.1:0/1", 1)
    }

    pub fn append(&self, object: &CStr, bytes: &[u8]) -> io::Result<()> {
        // SAFETY: the pool is open, and the string and the bytes outlive the call.
        let code =
            unsafe { (self.0.f.rados_append)(self.0.pool, object.as_ptr(), bytes.as_ptr(), bytes.len()) };

        check(code, || format!("cannot write the object {object:?}"))
    }

    /// Reads the start of an object. One that does not exist is empty.
    pub fn read(&self, object: &CStr, bytes_max: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; bytes_max];

        // SAFETY: the pool is open, the string outlives the call, and the buffer has the given length.
        let code = unsafe {
            (self.0.f.rados_read)(self.0.pool, object.as_ptr(), bytes.as_mut_ptr(), bytes.len(), 0)
        };
        let count = if code == -libc::ENOENT { 0 } else { code };
        check(count, || format!("cannot read the object {object:?}"))?;

        bytes.truncate(count as usize);
        Ok(bytes)
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        // SAFETY: each handle is released once, in reverse order of creation. Closing waits for all calls.
        unsafe {
            if let Some((watch, _)) = self.watch {
                (self.f.rbd_update_unwatch)(self.image, watch);
            }

            if !self.image.is_null() {
                (self.f.rbd_close)(self.image);
            }

            // No write can follow the release. If it fails, the next holder blocklists this client.
            if let Some(lock) = self.lock.get() {
                (self.f.rados_unlock)(self.pool, self.header.as_ptr(), lock.as_ptr(), COOKIE.as_ptr());
            }

            if !self.pool.is_null() {
                (self.f.rados_ioctx_destroy)(self.pool);
            }

            if !self.cluster.is_null() {
                (self.f.rados_shutdown)(self.cluster);
            }
        }
    }
}
