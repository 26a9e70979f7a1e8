"""The interface between consensus engines and the code that drives them."""

lazy from quorate.protocols.core.interface import (
    Core as Core,
    CoreFactory as CoreFactory,
    Effects as Effects,
    HearsPrimary as HearsPrimary,
    Idling as Idling,
    Note as Note,
    PrimaryReport as PrimaryReport,
    Progress as Progress,
    ReadReady as ReadReady,
    Reason as Reason,
    RequestRefused as RequestRefused,
    Resting as Resting,
    Send as Send,
    Status as Status,
    Transfer as Transfer,
)
lazy from quorate.protocols.core.machine import (
    MeasuredMachine as MeasuredMachine,
    MemoryUse as MemoryUse,
    RenumberedMachine as RenumberedMachine,
    ShrinkingMachine as ShrinkingMachine,
    StateMachine as StateMachine,
    VersionedMachine as VersionedMachine,
)
lazy from quorate.protocols.core.messages import (
    TAGS as TAGS,
    InvalidMessage as InvalidMessage,
    Message as Message,
    UrgentMessage as UrgentMessage,
    message as message,
)
lazy from quorate.protocols.core.ports import Clock as Clock, Recovered as Recovered, Storage as Storage, Transport as Transport
lazy from quorate.protocols.core.values import (
    COUNTER_BITS as COUNTER_BITS,
    COUNTER_MAX as COUNTER_MAX,
    FAST as FAST,
    FAST_ROUND as FAST_ROUND,
    INCARNATION_MAX as INCARNATION_MAX,
    NO_ORIGIN as NO_ORIGIN,
    NOTHING as NOTHING,
    NUMBER_MAX as NUMBER_MAX,
    PROPOSED_AGAIN as PROPOSED_AGAIN,
    AddLearner as AddLearner,
    Configuration as Configuration,
    Entry as Entry,
    ForcePrimary as ForcePrimary,
    Kind as Kind,
    Member as Member,
    MembershipChange as MembershipChange,
    MoveMember as MoveMember,
    NodeId as NodeId,
    PromoteLearner as PromoteLearner,
    RemoveMember as RemoveMember,
    RetireStorage as RetireStorage,
    Snapshot as Snapshot,
    Token as Token,
    first_term as first_term,
    origin as origin,
    original as original,
    proposed_again as proposed_again,
)

globals()["__all__"] = [name for name in dir() if name[0].isalpha()]  # Type checkers read the imports instead.
