//! The components of a lane, and the order in which they depend on each other.

use std::rc::Rc;

use ashlar_env::Env;

use crate::chunks::Chunks;
use crate::lane::background::Scheduler;
use crate::lane::base::Base;
use crate::lane::batch_stream::BatchWriter;
use crate::lane::checkpoint::Checkpointer;
use crate::lane::committer::Committer;
use crate::lane::compaction::address_rewrite::Readdresser;
use crate::lane::compaction::garbage_collection::Compactor;
use crate::lane::compaction::victims::VictimSelector;
use crate::lane::copy::Copier;
use crate::lane::dedup::DedupService;
use crate::lane::defragmentation::Defragmenter;
use crate::lane::defragmentation::rewrite::Rewriter;
use crate::lane::erasure::Encoder;
use crate::lane::erasure::repair::ShardRepair;
use crate::lane::fetch::Fetcher;
use crate::lane::fetch::translator::Translator;
use crate::lane::findings::Findings;
use crate::lane::handle::volume_disk::VolumeDisk;
use crate::lane::integrity::census::Census;
use crate::lane::integrity::health::Health;

use crate::lane::integrity::offline_check::OfflineChecker;
use crate::lane::integrity::rebuild::Rebuilder;
use crate::lane::integrity::repair::Repair;
use crate::lane::integrity::scrub::Scrubber;
use crate::lane::integrity::stores::StoreWatcher;
use crate::lane::integrity::verify::Verifier;
use crate::lane::io::append::Appender;
use crate::lane::io::dedup_client::DedupClient;
use crate::lane::io::parent::Parents;
use crate::lane::io::range_guard::RangeLocks;
use crate::lane::io::read::Reader;
use crate::lane::io::write::Writer;
use crate::lane::loading::TableLoader;
use crate::lane::maps::Maps;
use crate::lane::pools::Pools;
use crate::lane::relocations::Relocations;
use crate::lane::requests::Requests;
use crate::lane::reservation::SpaceReservation;
use crate::lane::segment_reader::SegmentReader;
use crate::lane::snapshot::deletion::Reclaimer;
use crate::lane::snapshot::export::Exporter;
use crate::lane::snapshot::flatten::Flattener;
use crate::lane::snapshot::operations::Snapshots;
use crate::lane::space::budget::Budget;
use crate::lane::space::headroom::Headroom;
use crate::lane::space::watermarks::FreeSpace;
use crate::lane::space::write_throttle::WriteThrottle;
use crate::lane::volumes::Volumes;
use crate::log::Coordinator;
use crate::rw_lock::RwLock;

/// The components that the methods of [`Lane`](super::Lane) call. No component refers to this type.
pub(crate) struct Components<E: Env, C: Chunks> {
    pub base: Rc<Base<E, C>>,
    pub pools: Rc<Pools>,
    pub parents: Rc<Parents>,
    pub write_lock: Rc<RwLock>,
    pub requests: Rc<Requests<E, C>>,
    pub budget: Rc<Budget<E, C>>,
    pub range_locks: Rc<RangeLocks<E, C>>,
    pub space: Rc<FreeSpace<E, C>>,
    pub committer: Rc<Committer<E, C>>,
    pub loader: Rc<TableLoader<E, C>>,
    pub fetcher: Rc<Fetcher<E, C>>,
    pub maps: Rc<Maps<E, C>>,
    pub dedup: Rc<DedupClient<E, C>>,
    pub reader: Rc<Reader<E, C>>,
    pub reservation: Rc<SpaceReservation<E, C>>,
    pub appender: Rc<Appender<E, C>>,
    pub writer: Rc<Writer<E, C>>,
    pub shards: Rc<ShardRepair<E, C>>,
    pub encoder: Rc<Encoder<E, C>>,
    pub checkpointer: Rc<Checkpointer<E, C>>,
    pub repair: Rc<Repair<E, C>>,
    pub stores: Rc<StoreWatcher<E, C>>,

    pub rebuilder: Rc<Rebuilder<E, C>>,
    pub census: Rc<Census<E, C>>,
    pub health: Health<E, C>,
    pub scrubber: Rc<Scrubber<E, C>>,
    pub verifier: Verifier<E, C>,
    pub checker: OfflineChecker<E, C>,
    pub volumes: Rc<Volumes<E, C>>,
    pub snapshots: Rc<Snapshots<E, C>>,
    pub exporter: Exporter<E, C>,
    pub flattener: Flattener<E, C>,
    pub dedup_service: DedupService<E, C, VolumeDisk<E, C>>,
    pub defragmenter: Rc<Defragmenter<E, C>>,
    pub scheduler: Scheduler<E, C>,
}

impl<E: Env, C: Chunks> Components<E, C> {
    /// Creates and connects the components of a lane whose checkpoints are numbered up to `sequence`.
    /// Each component can use only those that precede it here.
    pub fn new(base: Base<E, C>, coordinator: &Rc<dyn Coordinator>, sequence: u64) -> Rc<Self> {
        let base = Rc::new(base);
        let pools = Rc::new(Pools::new(&base.env, &base.config));
        let throttle = Rc::new(WriteThrottle::new(base.config.burst_bytes));
        let parents = Rc::new(Parents::default());
        let write_lock = Rc::new(RwLock::default());
        let requests = Rc::new(Requests::new(&base));
        let budget = Rc::new(Budget::new(&base));
        let range_locks = Rc::new(RangeLocks::new(&base));
        let findings = Rc::new(Findings::new(&base));
        let space = Rc::new(FreeSpace::new(&base, &requests));
        let committer = Rc::new(Committer::new(&base));
        let loader = Rc::new(TableLoader::new(&base));
        let translator = Rc::new(Translator::new(&base, &pools, &budget, &loader));
        let fetcher = Rc::new(Fetcher::new(&base, &pools, &findings, &translator));
        let maps = Rc::new(Maps::new(&base, &budget, &fetcher));
        let segment_reader = Rc::new(SegmentReader::new(&base, &pools, &findings));
        let dedup = Rc::new(DedupClient::new(&base, &maps));
        let reader = Rc::new(Reader::new(&base, &pools, &parents, &fetcher, &maps, &dedup));
        let reservation = Rc::new(SpaceReservation::new(&base, &requests, &maps, coordinator));
        let headroom = Rc::new(Headroom::new(&base, &requests, &space));
        let batches = Rc::new(BatchWriter::new(&base, &pools, &space));
        let relocations = Rc::new(Relocations::new(&batches));
        let appender =
            Rc::new(Appender::new(&base, &write_lock, &requests, &budget, &space, &reservation, &headroom));
        let writer = Rc::new(Writer::new(
            &base,
            &pools,
            &throttle,
            &range_locks,
            &maps,
            &dedup,
            &reader,
            &reservation,
            &relocations,
            &appender,
        ));
        let copier = Rc::new(Copier::new(&base));
        let shards = Rc::new(ShardRepair::new(&base, &pools, &copier, &requests, &findings));
        let encoder = Rc::new(Encoder::new(
            &base,
            &requests,
            &findings,
            &space,
            &committer,
            &segment_reader,
            &reservation,
            coordinator,
        ));
        let checkpointer = Rc::new(Checkpointer::new(
            &base,
            &throttle,
            &requests,
            &budget,
            &space,
            &committer,
            &maps,
            &reservation,
            &headroom,
            &batches,
            &relocations,
            &encoder,
            &findings,
            sequence,
        ));
        let victims = Rc::new(VictimSelector::new(&base, &findings, &space, &encoder, &checkpointer));
        let compactor = Rc::new(Compactor::new(
            &base,
            &pools,
            &throttle,
            &budget,
            &findings,
            &space,
            &maps,
            &segment_reader,
            &batches,
            &relocations,
            &shards,
            &victims,
        ));
        let readdresser =
            Rc::new(Readdresser::new(&base, &budget, &range_locks, &fetcher, &maps, &relocations));
        let reclaimer = Rc::new(Reclaimer::new(&base, &maps, &checkpointer));
        let repair = Rc::new(Repair::new(
            &base,
            &pools,
            &copier,
            &requests,
            &findings,
            &committer,
            &checkpointer,
            &segment_reader,
            &shards,
        ));
        let stores = Rc::new(StoreWatcher::new(&base, &reservation, &shards, &repair));

        let rebuilder = Rc::new(Rebuilder::new(
            &base,
            &requests,
            &findings,
            &space,
            &committer,
            &reservation,
            &shards,
            &checkpointer,
            &repair,
            &stores,
        ));
        let census = Rc::new(Census::new(&base, &victims, &rebuilder));
        let health = Health::new(&base, &findings, &encoder, &checkpointer, &census, &rebuilder);
        let scrubber = Rc::new(Scrubber::new(
            &base,
            &pools,
            &requests,
            &findings,
            &maps,
            &segment_reader,
            &shards,
            &checkpointer,
            &repair,
            &rebuilder,
        ));
        let verifier =
            Verifier::new(&base, &pools, &requests, &findings, &fetcher, &maps, &dedup, &shards, &repair);
        let checker = OfflineChecker::new(&base, &requests, &fetcher, &maps, &appender, &shards);
        let volumes = Rc::new(Volumes::new(&base, &parents, &range_locks, &reservation, &appender, &writer));
        let snapshots =
            Rc::new(Snapshots::new(&base, &write_lock, &requests, &maps, &reservation, &appender, &volumes));
        let exporter = Exporter::new(&base, &parents, &maps, &reader, &snapshots);
        let flattener = Flattener::new(&base, &pools, &range_locks, &maps, &reader, &appender, &writer);
        let dedup_service =
            DedupService::new(&base, &requests, &range_locks, &fetcher, &maps, &dedup, &reader, &appender);
        let rewriter = Rewriter::new(&base, &throttle, &range_locks, &fetcher, &maps, &appender);
        let defragmenter = Rc::new(Defragmenter::new(&base, &requests, &space, &maps, &dedup, rewriter));
        let scheduler = Scheduler::new(
            &base,
            &throttle,
            &requests,
            &budget,
            &space,
            &reservation,
            &headroom,
            &encoder,
            &checkpointer,
            &victims,
            &compactor,
            &readdresser,
            &reclaimer,
            &rebuilder,
            &defragmenter,
            &census,
        );
        Rc::new(Self {
            base,
            pools,
            parents,
            write_lock,
            requests,
            budget,
            range_locks,
            space,
            committer,
            loader,
            fetcher,
            maps,
            dedup,
            reader,
            reservation,
            appender,
            writer,
            shards,
            encoder,
            checkpointer,
            repair,
            stores,
            rebuilder,
            census,
            health,
            scrubber,
            verifier,
            checker,
            volumes,
            snapshots,
            exporter,
            flattener,
            dedup_service,
            defragmenter,
            scheduler,
        })
    }
}
