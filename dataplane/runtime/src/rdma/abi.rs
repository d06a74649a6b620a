//! The binary interface of rdma-core's `librdmacm.so.1` and `libibverbs.so.1`, which are loaded on first use.
//!
//! A structure that only the libraries allocate is declared up to its last field in use, and is accessed only through raw
//! pointers. A test compares all layouts and constants with the headers.

use std::ffi::{CStr, c_int, c_uint, c_void};
use std::sync::OnceLock;

pub(super) const PORT_SPACE_TCP: c_uint = 0x106;
pub(super) const EVENT_CONNECT_REQUEST: c_uint = 4;
pub(super) const EVENT_ESTABLISHED: c_uint = 9;
pub(super) const TRANSPORT_INFINIBAND: c_int = 0;
pub(super) const DEVICE_CAN_INVALIDATE: c_uint = 1 << 21;
pub(super) const ACCESS_LOCAL_WRITE: c_int = 1;
pub(super) const RELIABLE_CONNECTED: c_uint = 2;
pub(super) const OPCODE_WRITE: c_uint = 0;
pub(super) const OPCODE_SEND: c_uint = 2;
pub(super) const OPCODE_READ: c_uint = 4;
pub(super) const OPCODE_SEND_INVALIDATE: c_uint = 9;
pub(super) const STATUS_SUCCESS: c_uint = 0;

/// `struct ibv_pd`.
pub(super) type Pd = c_void;
/// `struct ibv_cq`.
pub(super) type Cq = c_void;
/// `struct ibv_qp`.
pub(super) type Qp = c_void;
/// The type of `ibv_post_send` and `ibv_post_recv`.
pub(super) type Post = unsafe extern "C" fn(*mut Qp, *mut WorkRequest, *mut *mut WorkRequest) -> c_int;

/// `struct rdma_event_channel`.
#[repr(C)]
pub(super) struct EventChannel {
    pub fd: c_int,
}

/// The start of `struct rdma_cm_id`.
#[repr(C)]
pub(super) struct Id {
    pub context: *mut Context,
    _channel_and_user_data: [usize; 2],
    pub qp: *mut Qp,
    _local: libc::sockaddr_storage,
    pub peer: libc::sockaddr_storage,
}

/// `struct rdma_conn_param`.
#[derive(Clone, Copy)]
#[repr(C)]
pub(super) struct Parameters {
    pub private_data: *const u8,
    pub private_data_bytes: u8,
    pub responder_resources: u8,
    pub initiator_depth: u8,
    pub flow_control: u8,
    pub retries: u8,
    pub receiver_not_ready_retries: u8,
    pub shared_receive_queue: u8,
    pub qp_number: u32,
}

/// The start of `struct rdma_cm_event`.
#[repr(C)]
pub(super) struct Event {
    pub id: *mut Id,
    _listener: usize,
    pub kind: c_uint,
    _status: c_int,
    pub parameters: Parameters,
}

/// The start of `struct ibv_device`.
#[repr(C)]
pub(super) struct Device {
    _operations: [usize; 2],
    _node_type: c_int,
    pub transport: c_int,
}

/// The start of `struct ibv_context`. The headers call its functions inline, so the libraries do not export them.
#[repr(C)]
pub(super) struct Context {
    pub device: *mut Device,
    _first_operations: [usize; 11],
    pub poll_cq: unsafe extern "C" fn(*mut Cq, c_int, *mut WorkCompletion) -> c_int,
    pub request_notification: unsafe extern "C" fn(*mut Cq, c_int) -> c_int,
    _more_operations: [usize; 12],
    pub post_send: Post,
    pub post_receive: Post,
    _last_operations: [usize; 5],
    _descriptors: [c_int; 2],
    pub interrupt_vectors: c_int,
}

/// `struct ibv_device_attr`.
#[derive(Default)]
#[repr(C)]
pub(super) struct DeviceAttributes {
    _identity: [u64; 12],
    _versions_and_queue_limits: [u32; 5],
    pub capabilities: c_uint,
    _limits: [c_int; 9],
    pub read_depth_max: c_int,
    _other_limits: [c_int; 18],
}

/// The start of `struct ibv_mr`.
#[repr(C)]
pub(super) struct Mr {
    _owners_and_range: [usize; 4],
    _handle: u32,
    pub local_key: u32,
}

/// The start of `struct ibv_comp_channel`.
#[repr(C)]
pub(super) struct CompletionChannel {
    _context: usize,
    pub fd: c_int,
}

/// `struct ibv_qp_init_attr`.
#[repr(C)]
pub(super) struct QpAttributes {
    pub user_data: usize,
    pub send_cq: *mut Cq,
    pub receive_cq: *mut Cq,
    pub shared_receive_queue: usize,
    pub send_depth: u32,
    pub receive_depth: u32,
    pub send_segments: u32,
    pub receive_segments: u32,
    pub inline_bytes: u32,
    pub kind: c_uint,
    pub signals_all: c_int,
}

/// `struct ibv_sge`: registered local memory.
#[derive(Clone, Copy, Debug, Default)]
#[repr(C)]
pub(super) struct Segment {
    pub address: u64,
    pub bytes: u32,
    pub key: u32,
}

/// `struct ibv_send_wr`, whose first four fields are those of `struct ibv_recv_wr`.
#[derive(Default)]
#[repr(C)]
pub(super) struct WorkRequest {
    pub id: u64,
    /// The address of the next request, or 0.
    pub next: usize,
    /// The address of the segments.
    pub segments: usize,
    pub segment_count: c_int,
    pub opcode: c_uint,
    pub flags: c_uint,
    pub invalidated_key: u32,
    pub remote_address: u64,
    pub remote_key: u32,
    pub unused: [u64; 9],
}

/// `struct ibv_wc`.
#[derive(Clone, Copy, Default)]
#[repr(C)]
pub(super) struct WorkCompletion {
    pub id: u64,
    pub status: c_uint,
    _opcode_and_vendor_error: [u32; 2],
    pub bytes: u32,
    _source: [u32; 6],
}

macro_rules! library {
    ($($name:ident($($argument:ty),*) $(-> $result:ty)?;)*) => {
        /// The exported functions in use.
        pub(super) struct Library {
            $(pub $name: unsafe extern "C" fn($($argument),*) $(-> $result)?,)*
        }

        impl Library {
            /// Looks the functions up in the library `file` and in its dependencies. It is never unloaded.
            fn open(file: &CStr) -> Result<Self, String> {
                // SAFETY: the name is a C string, and the initializers of rdma-core have no preconditions.
                let handle = loaded(unsafe { libc::dlopen(file.as_ptr(), libc::RTLD_NOW) })?;
                Ok(Self {$($name: {
                    let name = concat!(stringify!($name), "\0");
                    // SAFETY: the handle is open, and the name is a C string.
                    let address = loaded(unsafe { libc::dlsym(handle, name.as_ptr().cast()) })?;
                    // SAFETY: the headers of this major version declare the function with this type.
                    unsafe {
                        std::mem::transmute::<*mut c_void, unsafe extern "C" fn($($argument),*) $(-> $result)?>(address)
                    }
                },)*})
            }
        }
    };
}

library! {
    rdma_create_event_channel() -> *mut EventChannel;
    rdma_destroy_event_channel(*mut EventChannel);
    rdma_get_cm_event(*mut EventChannel, *mut *mut Event) -> c_int;
    rdma_ack_cm_event(*mut Event) -> c_int;
    rdma_create_id(*mut EventChannel, *mut *mut Id, *mut c_void, c_uint) -> c_int;
    rdma_destroy_id(*mut Id) -> c_int;
    rdma_bind_addr(*mut Id, *const libc::sockaddr) -> c_int;
    rdma_listen(*mut Id, c_int) -> c_int;
    rdma_create_qp(*mut Id, *mut Pd, *mut QpAttributes) -> c_int;
    rdma_accept(*mut Id, *mut Parameters) -> c_int;
    rdma_reject(*mut Id, *const u8, u8) -> c_int;
    rdma_disconnect(*mut Id) -> c_int;
    ibv_query_device(*mut Context, *mut DeviceAttributes) -> c_int;
    ibv_alloc_pd(*mut Context) -> *mut Pd;
    ibv_dealloc_pd(*mut Pd) -> c_int;
    ibv_reg_mr(*mut Pd, *mut u8, usize, c_int) -> *mut Mr;
    ibv_dereg_mr(*mut Mr) -> c_int;
    ibv_create_comp_channel(*mut Context) -> *mut CompletionChannel;
    ibv_destroy_comp_channel(*mut CompletionChannel) -> c_int;
    ibv_create_cq(*mut Context, c_int, *mut c_void, *mut CompletionChannel, c_int) -> *mut Cq;
    ibv_destroy_cq(*mut Cq) -> c_int;
    ibv_get_cq_event(*mut CompletionChannel, *mut *mut Cq, *mut *mut c_void) -> c_int;
    ibv_ack_cq_events(*mut Cq, c_uint);
    ibv_destroy_qp(*mut Qp) -> c_int;
}

/// Converts a null result of the dynamic loader into its error message.
fn loaded(result: *mut c_void) -> Result<*mut c_void, String> {
    if !result.is_null() {
        return Ok(result);
    }
    // SAFETY: the message is null, or a C string that is valid until this thread next calls the loader.
    let cause = unsafe { libc::dlerror().as_ref().map(|start| CStr::from_ptr(start).to_string_lossy()) };
    Err(format!(
        "cannot load rdma-core ({}); install the packages librdmacm1 and ibverbs-providers",
        cause.unwrap_or_default()
    ))
}

impl Library {
    /// Loads the libraries, unless an earlier call has.
    pub(super) fn get() -> Result<&'static Self, String> {
        static LIBRARY: OnceLock<Library> = OnceLock::new();
        match LIBRARY.get() {
            Some(library) => Ok(library),
            None => Self::open(c"librdmacm.so.1").map(|library| LIBRARY.get_or_init(|| library)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::mem::offset_of;
    use std::process::{Command, Stdio};

    use super::*;

    fn size_of_field<T, F>(_: fn(&T) -> &F) -> usize {
        size_of::<F>()
    }

    /// Returns C expressions that are true if the fields have the offsets and sizes of the members.
    macro_rules! layout {
        ($rust:ty, $c:literal, $($field:ident $member:literal)*) => {
            vec![$(format!(
                "offsetof(struct {0}, {1}) == {2} && sizeof(((struct {0} *)0)->{1}) == {3}",
                $c,
                $member,
                offset_of!($rust, $field),
                size_of_field::<$rust, _>(|it| &it.$field),
            )),*]
        };
    }

    fn layouts() -> Vec<String> {
        [
            layout!(EventChannel, "rdma_event_channel", fd "fd"),
            layout!(Id, "rdma_cm_id", context "verbs" qp "qp" peer "route.addr.dst_storage"),
            layout!(Parameters, "rdma_conn_param", private_data "private_data" private_data_bytes "private_data_len"
                responder_resources "responder_resources" initiator_depth "initiator_depth"
                flow_control "flow_control" retries "retry_count" receiver_not_ready_retries "rnr_retry_count"
                shared_receive_queue "srq" qp_number "qp_num"),
            layout!(Event, "rdma_cm_event", id "id" kind "event" parameters "param.conn"),
            layout!(Device, "ibv_device", transport "transport_type"),
            layout!(Context, "ibv_context", device "device" poll_cq "ops.poll_cq"
                request_notification "ops.req_notify_cq" post_send "ops.post_send" post_receive "ops.post_recv"
                interrupt_vectors "num_comp_vectors"),
            layout!(DeviceAttributes, "ibv_device_attr", capabilities "device_cap_flags"
                read_depth_max "max_qp_init_rd_atom"),
            layout!(Mr, "ibv_mr", local_key "lkey"),
            layout!(CompletionChannel, "ibv_comp_channel", fd "fd"),
            layout!(QpAttributes, "ibv_qp_init_attr", user_data "qp_context" send_cq "send_cq" receive_cq "recv_cq"
                shared_receive_queue "srq" send_depth "cap.max_send_wr" receive_depth "cap.max_recv_wr"
                send_segments "cap.max_send_sge" receive_segments "cap.max_recv_sge"
                inline_bytes "cap.max_inline_data" kind "qp_type" signals_all "sq_sig_all"),
            layout!(Segment, "ibv_sge", address "addr" bytes "length" key "lkey"),
            layout!(WorkRequest, "ibv_recv_wr", id "wr_id" next "next" segments "sg_list" segment_count "num_sge"),
            layout!(WorkRequest, "ibv_send_wr", id "wr_id" next "next" segments "sg_list" segment_count "num_sge"
                opcode "opcode" flags "send_flags" invalidated_key "invalidate_rkey"
                remote_address "wr.rdma.remote_addr" remote_key "wr.rdma.rkey"),
            layout!(WorkCompletion, "ibv_wc", id "wr_id" status "status" bytes "byte_len"),
        ]
        .concat()
    }

    /// Returns C expressions that are true if the sizes and constants match.
    fn values() -> Vec<String> {
        let values = [
            ("sizeof(struct rdma_conn_param)", size_of::<Parameters>()),
            ("sizeof(struct ibv_device_attr)", size_of::<DeviceAttributes>()),
            ("sizeof(struct ibv_qp_init_attr)", size_of::<QpAttributes>()),
            ("sizeof(struct ibv_sge)", size_of::<Segment>()),
            ("sizeof(struct ibv_send_wr)", size_of::<WorkRequest>()),
            ("sizeof(struct ibv_wc)", size_of::<WorkCompletion>()),
            ("RDMA_PS_TCP", PORT_SPACE_TCP as usize),
            ("RDMA_CM_EVENT_CONNECT_REQUEST", EVENT_CONNECT_REQUEST as usize),
            ("RDMA_CM_EVENT_ESTABLISHED", EVENT_ESTABLISHED as usize),
            ("IBV_TRANSPORT_IB", TRANSPORT_INFINIBAND as usize),
            ("IBV_DEVICE_MEM_MGT_EXTENSIONS", DEVICE_CAN_INVALIDATE as usize),
            ("IBV_ACCESS_LOCAL_WRITE", ACCESS_LOCAL_WRITE as usize),
            ("IBV_QPT_RC", RELIABLE_CONNECTED as usize),
            ("IBV_WR_RDMA_WRITE", OPCODE_WRITE as usize),
            ("IBV_WR_SEND", OPCODE_SEND as usize),
            ("IBV_WR_RDMA_READ", OPCODE_READ as usize),
            ("IBV_WR_SEND_WITH_INV", OPCODE_SEND_INVALIDATE as usize),
            ("IBV_WC_SUCCESS", STATUS_SUCCESS as usize),
        ];
        values.map(|(expression, value)| format!("{expression} == {value}")).into()
    }

    /// Returns true if the C compiler finds the headers, and all `claims` true. It prints its errors.
    fn compiles(claims: &[String]) -> bool {
        let mut source = "#include <stddef.h>\n#include <rdma/rdma_cma.h>\n".to_owned();
        source.extend(claims.iter().map(|claim| format!("_Static_assert({claim}, \"{claim}\");\n")));
        let compiler = Command::new("cc").args(["-fsyntax-only", "-xc", "-"]).stdin(Stdio::piped()).spawn();
        compiler.is_ok_and(|mut compiler| {
            let written = compiler.stdin.take().unwrap().write_all(source.as_bytes());
            compiler.wait().unwrap().success() && written.is_ok()
        })
    }

    #[test]
    fn the_declarations_match_the_headers_and_the_libraries() {
        if !compiles(&[]) {
            assert!(
                std::env::var_os("ASHLAR_GATE").is_none(),
                "librdmacm-dev is missing; run scripts/setup --test"
            );
            return eprintln!("skipped: librdmacm-dev is not installed");
        }
        assert!(compiles(&[layouts(), values()].concat()));
        assert_eq!(Library::get().err(), None);
    }

    #[test]
    fn a_missing_library_or_function_is_named() {
        for (file, missing) in
            [(c"librdmacm.so.0", "librdmacm.so.0"), (c"libc.so.6", "rdma_create_event_channel")]
        {
            let error = Library::open(file).err().unwrap();
            assert!(error.contains(missing) && error.contains("install the packages"), "{error}");
        }
    }
}
