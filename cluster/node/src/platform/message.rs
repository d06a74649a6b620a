//! The messages between the data reactors of a node.

use ashlar_engine::store::StoreMessage;
use ashlar_iscsi::server::message::Message as IscsiMessage;
use ashlar_nvmeof::server::message::Message as NvmeMessage;
use ashlar_volume::remote::VolumeMessage;

/// A message between two data reactors. `A` is the platform's type of an accepted connection.
pub enum Message<A> {
    /// An operation on a volume of another reactor, or its result.
    Volume(VolumeMessage),
    /// A message of the NVMe/TCP target.
    Nvme(NvmeMessage<A>),
    /// A message of the iSCSI target.
    Iscsi(IscsiMessage<A>),
    /// A request to the pool or to the driver of a device, or its reply.
    Store(StoreMessage),
}

impl<A> From<StoreMessage> for Message<A> {
    fn from(message: StoreMessage) -> Self {
        Self::Store(message)
    }
}

impl<A> From<VolumeMessage> for Message<A> {
    fn from(message: VolumeMessage) -> Self {
        Self::Volume(message)
    }
}

impl<A> From<NvmeMessage<A>> for Message<A> {
    fn from(message: NvmeMessage<A>) -> Self {
        Self::Nvme(message)
    }
}

impl<A> From<IscsiMessage<A>> for Message<A> {
    fn from(message: IscsiMessage<A>) -> Self {
        Self::Iscsi(message)
    }
}

impl<A> TryFrom<Message<A>> for VolumeMessage {
    type Error = Message<A>;

    fn try_from(message: Message<A>) -> Result<Self, Message<A>> {
        match message {
            Message::Volume(message) => Ok(message),
            other => Err(other),
        }
    }
}
