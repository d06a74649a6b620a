//! Reflink copies between volumes whose disks share storage.

use std::cell::RefCell;
use std::future::{Future, ready};
use std::rc::Rc;

use ashlar_env::disk::{Disk, DiskError, DiskInfo, Durability};
use ashlar_env::reservation::{HostId, ReservationAction, ReservationType};
use ashlar_env::units::{BlockRange, BlockSize, ByteRange, Lba, VolumeId};
use ashlar_env::volume::{Issuer, Operation, Outcome};
use ashlar_env::{Buf, BufMut, Spawn, Volume, VolumeError};
use ashlar_sim::{Profile, Sim, SimEnv};
use ashlar_volume::{BlockVolume, NoStore, ReflinkGroup, Reservations, Settings, scratch_pool};

const BYTES: usize = 4 << 20;

/// A RAM disk that can reflink only from disks on the same file system.
#[derive(Clone)]
struct Page {
    file_system: u8,
    bytes: Rc<RefCell<Vec<u8>>>,
}

impl Page {
    fn new(file_system: u8, fill: u8) -> Self {
        Self { file_system, bytes: Rc::new(RefCell::new(vec![fill; BYTES])) }
    }
}

impl Disk for Page {
    fn info(&self) -> DiskInfo {
        DiskInfo {
            size_bytes: BYTES as u64,
            block_bytes: 512,
            physical_block_bytes: 4096,
            volatile_cache: false,
            read_only: false,
            discard_granularity_bytes: 0,
            discard_zeroes: false,
            atomic_write_bytes: 0,
        }
    }

    fn read(&self, start: u64, mut buf: BufMut) -> impl Future<Output = Result<BufMut, DiskError>> + 'static {
        let len = buf.len();
        buf.copy_from_slice(&self.bytes.borrow()[start as usize..][..len]);
        ready(Ok(buf))
    }

    fn write(
        &self,
        start: u64,
        data: Buf,
        _: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.bytes.borrow_mut()[start as usize..][..data.len()].copy_from_slice(&data);
        ready(Ok(()))
    }

    fn flush(&self) -> impl Future<Output = Result<(), DiskError>> + 'static {
        ready(Ok(()))
    }

    fn discard(&self, _: ByteRange) -> impl Future<Output = Result<(), DiskError>> + 'static {
        ready(Err(DiskError::Unsupported))
    }

    fn write_zeroes(
        &self,
        _: ByteRange,
        _: bool,
        _: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        ready(Err(DiskError::Unsupported))
    }

    fn copy_from(
        &self,
        other: &Self,
        from: ByteRange,
        to: u64,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        if self.file_system != other.file_system {
            return ready(Err(DiskError::Unsupported));
        }
        let data = other.bytes.borrow()[from.start as usize..from.end() as usize].to_vec();
        self.bytes.borrow_mut()[to as usize..][..data.len()].copy_from_slice(&data);
        ready(Ok(()))
    }

    fn resize(&self, _: u64) -> impl Future<Output = Result<(), DiskError>> + 'static {
        ready(Err(DiskError::Unsupported))
    }
}

type TestVolume = BlockVolume<SimEnv, Page>;

fn id(n: u128) -> VolumeId {
    VolumeId(uuid::Uuid::from_u128(n))
}

fn serve(
    env: &SimEnv,
    n: u128,
    disk: &Page,
    size: BlockSize,
    others: &ReflinkGroup<SimEnv, Page, NoStore>,
) -> TestVolume {
    let settings = Settings {
        id: id(n),
        block_size: size,
        read_only: false,
        reservations: Reservations::default().into(),
        scratch: scratch_pool(),
    };
    let volume = BlockVolume::new(env.clone(), disk.clone(), settings, NoStore).unwrap();
    volume.join_reflink_group(others);
    volume
}

fn host(n: u8) -> Issuer {
    Issuer::new(HostId([n; 16]), u64::from(n))
}

async fn copy(to: &TestVolume, from: u128, first: u64, blocks: u64, at: u64) -> Result<(), VolumeError> {
    let source = BlockRange::new(Lba(first), blocks).unwrap();
    to.execute(host(1), Operation::CopyFrom { volume: id(from), source, to: Lba(at) }).await.map(drop)
}

fn in_simulation<F: Future<Output = ()> + 'static>(test: impl FnOnce(SimEnv) -> F + 'static) {
    let sim = Sim::new(3, Profile::fault_free());
    let node = sim.node("node", 1);
    sim.goal_on(node, 0, test);
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn volumes_reflink_if_their_disks_support_it() {
    in_simulation(|env| async move {
        let others = ReflinkGroup::default();
        let disks = [Page::new(1, 0xA1), Page::new(1, 0xB2), Page::new(2, 0xC3)];
        let size = BlockSize::B512;
        let [one, two, stranger] = [0, 1, 2].map(|n| serve(&env, n as u128, &disks[n], size, &others));
        let large = serve(&env, 9, &Page::new(1, 0), BlockSize::B4096, &others);
        // More than one step.
        assert_eq!(copy(&two, 0, 8, 5000, 100).await, Ok(()));
        let bytes = disks[1].bytes.borrow().clone();
        assert!(bytes[100 * 512..5100 * 512].iter().all(|byte| *byte == 0xA1));
        assert!(bytes[..100 * 512].iter().chain(&bytes[5100 * 512..]).all(|byte| *byte == 0xB2));
        for (to, from) in [(&stranger, 0), (&two, 2), (&two, 77), (&two, 9), (&large, 0)] {
            assert_eq!(copy(to, from, 0, 8, 0).await, Err(VolumeError::Unsupported));
        }
        let blocks = (BYTES / 512) as u64;
        assert_eq!(copy(&two, 0, blocks - 1, 2, 0).await, Err(VolumeError::OutOfRange));
        assert_eq!(copy(&two, 0, 0, 2, blocks - 1).await, Err(VolumeError::OutOfRange));
        assert_eq!(copy(&two, 0, 0, 2, u64::MAX).await, Err(VolumeError::OutOfRange));
        // Another host's reservation protects both the source and the target.
        let acquire = ReservationAction::Acquire { key: 7, kind: ReservationType::ExclusiveAccess };
        let register = ReservationAction::Register { key: 7, persist: None };
        for action in [register, acquire] {
            one.execute(host(2), Operation::Reserve(action)).await.unwrap();
        }
        assert_eq!(copy(&two, 0, 0, 8, 0).await, Err(VolumeError::ReservationConflict));
        assert_eq!(copy(&one, 1, 0, 8, 0).await, Err(VolumeError::ReservationConflict));
        // A volume that is gone.
        drop(one);
        assert_eq!(copy(&two, 0, 0, 8, 0).await, Err(VolumeError::Unsupported));
    });
}

#[test]
fn copies_in_both_directions_do_not_deadlock() {
    in_simulation(|env| async move {
        let others = ReflinkGroup::default();
        let disks = [Page::new(1, 0xA1), Page::new(1, 0xB2)];
        let [one, two] = [0, 1].map(|n| serve(&env, n as u128, &disks[n], BlockSize::B512, &others));
        for n in 0..20 {
            let (one, two) = (one.clone(), two.clone());
            env.spawn(async move {
                let (to, from) = if n % 2 == 0 { (&one, 1) } else { (&two, 0) };
                copy(to, from, 0, 4096, 0).await.unwrap();
            });
        }
        let read = Operation::Read { range: BlockRange::new(Lba(0), 1).unwrap() };
        while one.in_flight() + two.in_flight() > 0 {
            assert!(matches!(one.execute(host(1), read.clone()).await, Ok(Outcome::Data(_))));
        }
    });
}
