//! Seeds for the `rdma` target.

use ashlar_nvmeof::wire::Sqe;
use ashlar_nvmeof::wire::sqe::{SGL_IN_CAPSULE, admin, io as opcode};
use ashlar_nvmeof_fuzz::bytes;
use ashlar_nvmeof_fuzz::connection::identity;
use ashlar_nvmeof_fuzz::rdma::{keyed, op, private_data};
use ashlar_nvmeof_fuzz::script::push;
use zerocopy::IntoBytes;

fn send(script: &mut Vec<u8>, connection: u8, sqe: Sqe, data: &[u8]) {
    push(script, op::CAPSULE, &[&[connection], sqe.as_bytes(), data].concat());
}

/// Appends a read, three writes, a fused pair, and a write with in-capsule data.
fn transfers(script: &mut Vec<u8>) {
    let opcodes = [opcode::READ, opcode::WRITE, opcode::WRITE, opcode::WRITE, opcode::COMPARE, opcode::WRITE];
    for (cid, opcode) in (0..).zip(opcodes) {
        let mut sqe = keyed(bytes::io(opcode, cid, 0, if cid < 4 { 128 } else { 1 }));
        sqe.flags |= cid.saturating_sub(3) as u8;
        send(script, 1, sqe, &[]);
    }
    let mut write = bytes::io(opcode::WRITE, 9, 0, 1);
    write.sgl.identifier = SGL_IN_CAPSULE;
    send(script, 1, write, &[7; 512]);
}

pub fn seeds() -> Vec<(String, Vec<u8>)> {
    let mut connect = vec![0];
    push(&mut connect, op::CONNECT, &[vec![1], private_data(0)].concat());
    push(&mut connect, op::MEMORY, &[vec![0], bytes::connect_data(&identity(1), 0xFFFF)].concat());
    send(&mut connect, 0, keyed(bytes::connect(1, 0, 31, 5000)), &[]);
    push(&mut connect, op::WAIT, &[20]);

    let mut idle = vec![2];
    send(&mut idle, 0, keyed(Sqe { cdw10: 1.into(), ..bytes::sqe(admin::IDENTIFY, 1, 4096) }), &[]);
    send(&mut idle, 0, keyed(bytes::sqe(admin::ASYNC_EVENT, 2, 0)), &[]);
    send(&mut idle, 0, keyed(bytes::sqe(admin::KEEP_ALIVE, 2, 0)), &[]);
    push(&mut idle, op::WAIT, &[200]);

    let mut io = vec![3];
    transfers(&mut io);

    let mut stalled = vec![3];
    push(&mut stalled, op::ALLOW, &[1, 3]);
    transfers(&mut stalled);
    push(&mut stalled, op::WAIT, &[40]);

    let mut starved = vec![7];
    for _ in 0..14 {
        push(&mut starved, op::TAKE_BUFFER, &4096_u16.to_le_bytes());
    }
    transfers(&mut starved);
    push(&mut starved, op::TAKE_BUFFER, &[0, 0]);
    push(&mut starved, op::COMPLETE, &[1]);
    push(&mut starved, op::DISCONNECT, &[1]);

    [("connect", connect), ("idle", idle), ("io", io), ("stalled", stalled), ("starved", starved)]
        .map(|(name, script)| (name.to_owned(), script))
        .into()
}
