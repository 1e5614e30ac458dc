CREATE TABLE public.access_tokens (
    sha256 character varying(64) NOT NULL,
    "user" integer NOT NULL,
    name character varying(64) NOT NULL,
    created_s double precision NOT NULL,
    expires_s double precision NOT NULL,
    used_s double precision,
    revoked_s double precision,
    parent character varying(64),
    created_by character varying(64)
);
CREATE TABLE public.alembic_version (
    version_num character varying(32) NOT NULL
);
CREATE TABLE public.aliases (
    number integer NOT NULL,
    name character varying(63) NOT NULL,
    model integer NOT NULL,
    by character varying(64) NOT NULL,
    at_s double precision NOT NULL,
    is_global boolean DEFAULT false NOT NULL
);
CREATE SEQUENCE public.aliases_number_seq
    AS integer
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;
ALTER SEQUENCE public.aliases_number_seq OWNED BY public.aliases.number;
CREATE TABLE public.audit (
    number integer NOT NULL,
    at_s double precision NOT NULL,
    who character varying(64) NOT NULL,
    via character varying(16) NOT NULL,
    address character varying(64) NOT NULL,
    action character varying(64) NOT NULL,
    subject character varying(128) NOT NULL,
    before text NOT NULL,
    after text NOT NULL,
    chain character varying(64) NOT NULL
);
CREATE TABLE public.availability_history (
    step_s integer NOT NULL,
    start_s bigint NOT NULL,
    observed_s integer NOT NULL,
    enrolled_site_s bigint NOT NULL,
    online_site_s bigint NOT NULL,
    online_gpu_s bigint NOT NULL,
    lowest_share double precision,
    by_site bytea NOT NULL
);
CREATE TABLE public.backfills (
    step character varying(16) NOT NULL,
    run integer NOT NULL,
    awaits_journal boolean NOT NULL
);
CREATE TABLE public.certificates (
    sha256 character varying(64) NOT NULL,
    site integer NOT NULL,
    key character varying(64) NOT NULL,
    der bytea NOT NULL,
    issued_s double precision NOT NULL,
    expires_s double precision NOT NULL,
    authority integer NOT NULL,
    ended_s double precision,
    ended_why text NOT NULL,
    is_site_revoked boolean DEFAULT false NOT NULL
);
CREATE TABLE public.counters (
    site integer NOT NULL,
    run_id character varying(20) NOT NULL,
    up_bytes bigint NOT NULL,
    down_bytes bigint NOT NULL,
    calls bigint NOT NULL
);
CREATE TABLE public.deleted_models (
    number integer NOT NULL,
    run integer NOT NULL,
    round integer NOT NULL,
    deleted_s double precision NOT NULL,
    deleted_by character varying(64) NOT NULL
);
CREATE TABLE public.device_logins (
    sha256 character varying(64) NOT NULL,
    user_code character varying(16) NOT NULL,
    address character varying(64) NOT NULL,
    created_s double precision NOT NULL,
    expires_s double precision NOT NULL,
    state character varying(16) NOT NULL,
    "user" integer,
    token character varying(64)
);
CREATE TABLE public.events (
    number integer NOT NULL,
    site integer NOT NULL,
    at_s double precision NOT NULL,
    what character varying(32) NOT NULL,
    words text NOT NULL
);
CREATE SEQUENCE public.events_number_seq
    AS integer
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;
ALTER SEQUENCE public.events_number_seq OWNED BY public.events.number;
CREATE TABLE public.executions (
    id integer NOT NULL,
    pipeline integer NOT NULL,
    number integer NOT NULL,
    scheduled_s double precision,
    idempotency_key character varying(255),
    triggered_by character varying(64) NOT NULL,
    is_forced boolean NOT NULL,
    definition text NOT NULL,
    generation integer NOT NULL,
    revision text NOT NULL,
    author character varying(64) NOT NULL,
    author_via character varying(16) NOT NULL,
    state character varying(24) NOT NULL,
    stage character varying(16) NOT NULL,
    reason text NOT NULL,
    model integer,
    previous_model integer,
    release integer,
    data_check text NOT NULL,
    gate_plan text NOT NULL,
    verdict text NOT NULL,
    metrics text NOT NULL,
    gate_attempts integer NOT NULL,
    created_s double precision NOT NULL,
    changed_s double precision NOT NULL,
    finished_s double precision
);
CREATE SEQUENCE public.executions_id_seq
    AS integer
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;
ALTER SEQUENCE public.executions_id_seq OWNED BY public.executions.id;
CREATE TABLE public.failures (
    site character varying(63) NOT NULL,
    phase character varying(16) NOT NULL,
    count integer NOT NULL,
    since_s double precision NOT NULL,
    run integer NOT NULL,
    round integer NOT NULL,
    code character varying(32) NOT NULL,
    reason text NOT NULL
);
CREATE TABLE public.form_drafts (
    name character varying(64) NOT NULL,
    sealed text NOT NULL,
    expires_s double precision NOT NULL
);
CREATE TABLE public.gateway_heartbeat (
    number integer NOT NULL,
    started_s double precision NOT NULL,
    at_s double precision NOT NULL
);
CREATE TABLE public.kept_answers (
    name character varying(64) NOT NULL,
    sealed text NOT NULL,
    expires_s double precision NOT NULL
);
CREATE TABLE public.keys (
    sha256 character varying(64) NOT NULL,
    site integer NOT NULL,
    kind character varying(16) NOT NULL,
    public bytea NOT NULL,
    since_s double precision NOT NULL,
    until_s double precision,
    node_id character varying(20)
);
CREATE TABLE public.metric_summaries (
    run integer NOT NULL,
    place character varying(16) NOT NULL,
    name character varying(64) NOT NULL,
    round integer NOT NULL,
    last double precision NOT NULL,
    lowest double precision,
    highest double precision
);
CREATE TABLE public.metrics (
    run integer NOT NULL,
    place character varying(16) NOT NULL,
    name character varying(64) NOT NULL,
    round integer NOT NULL,
    value double precision NOT NULL
);
CREATE TABLE public.model_results (
    model integer NOT NULL,
    run integer NOT NULL,
    question character varying(16) NOT NULL,
    at_s double precision NOT NULL,
    result text NOT NULL
);
CREATE TABLE public.models (
    number integer NOT NULL,
    run integer NOT NULL,
    round integer NOT NULL,
    digest character varying(64) NOT NULL,
    path text NOT NULL,
    size_bytes bigint NOT NULL,
    parameters bigint NOT NULL,
    schema_digest character varying(64) NOT NULL,
    app_digest character varying(64) NOT NULL,
    created_s double precision NOT NULL,
    provenance text DEFAULT ''::text NOT NULL,
    parent_run integer,
    parent_round integer
);
CREATE SEQUENCE public.models_number_seq
    AS integer
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;
ALTER SEQUENCE public.models_number_seq OWNED BY public.models.number;
CREATE TABLE public.notifications (
    number integer NOT NULL,
    id character varying(32) NOT NULL,
    recipient character varying(64) NOT NULL,
    kind character varying(32) NOT NULL,
    subject character varying(128) NOT NULL,
    at_s double precision NOT NULL,
    summary text NOT NULL,
    action text NOT NULL,
    tries integer NOT NULL,
    next_s double precision NOT NULL,
    told_s double precision,
    answer text NOT NULL
);
CREATE SEQUENCE public.notifications_number_seq
    AS integer
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;
ALTER SEQUENCE public.notifications_number_seq OWNED BY public.notifications.number;
CREATE TABLE public.pipelines (
    number integer NOT NULL,
    project character varying(63) NOT NULL,
    name character varying(63) NOT NULL,
    definition text NOT NULL,
    generation integer NOT NULL,
    source text NOT NULL,
    revision text NOT NULL,
    author character varying(64) NOT NULL,
    author_via character varying(16) NOT NULL,
    suspended_by character varying(64) NOT NULL,
    suspended_reason text NOT NULL,
    failures integer NOT NULL,
    next_s double precision,
    data_baseline text NOT NULL,
    executions integer NOT NULL,
    created_s double precision NOT NULL,
    changed_s double precision NOT NULL,
    deleted_s double precision
);
CREATE SEQUENCE public.pipelines_number_seq
    AS integer
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;
ALTER SEQUENCE public.pipelines_number_seq OWNED BY public.pipelines.number;
CREATE TABLE public.projects (
    name character varying(63) NOT NULL,
    description text NOT NULL,
    created_s double precision NOT NULL,
    archived_s double precision
);
CREATE TABLE public.recipients (
    name character varying(64) NOT NULL,
    audit integer NOT NULL
);
CREATE TABLE public.release_floor (
    number integer NOT NULL,
    value integer NOT NULL
);
CREATE SEQUENCE public.release_floor_number_seq
    AS integer
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;
ALTER SEQUENCE public.release_floor_number_seq OWNED BY public.release_floor.number;
CREATE TABLE public.releases (
    id integer NOT NULL,
    project character varying(63) NOT NULL,
    alias character varying(63) NOT NULL,
    number integer NOT NULL,
    model integer NOT NULL,
    digest character varying(64) NOT NULL,
    document text NOT NULL,
    key character varying(64) NOT NULL,
    signature character varying(128) NOT NULL,
    sites text NOT NULL,
    canary_labels text NOT NULL,
    canaries text NOT NULL,
    soak_s double precision NOT NULL,
    soak_ends_s double precision,
    state character varying(16) NOT NULL,
    reason text NOT NULL,
    by character varying(64) NOT NULL,
    created_s double precision NOT NULL,
    changed_s double precision NOT NULL
);
CREATE SEQUENCE public.releases_id_seq
    AS integer
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;
ALTER SEQUENCE public.releases_id_seq OWNED BY public.releases.id;
CREATE TABLE public.replies (
    number integer NOT NULL,
    run integer NOT NULL,
    round integer NOT NULL,
    attempt integer NOT NULL,
    phase character varying(16) NOT NULL,
    site character varying(63) NOT NULL,
    outcome character varying(16) NOT NULL,
    code character varying(32) NOT NULL,
    reason text NOT NULL,
    at_s double precision NOT NULL,
    waited_s double precision,
    size_bytes bigint NOT NULL,
    num_examples bigint,
    report text NOT NULL,
    until_s double precision,
    cause character varying(32) DEFAULT ''::character varying NOT NULL
);
CREATE SEQUENCE public.replies_number_seq
    AS integer
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;
ALTER SEQUENCE public.replies_number_seq OWNED BY public.replies.number;
CREATE TABLE public.requests (
    token character varying(32) NOT NULL,
    site integer NOT NULL,
    transport bytea NOT NULL,
    node bytea NOT NULL,
    identity bytea NOT NULL,
    fingerprint character varying(24) NOT NULL,
    version character varying(64) NOT NULL,
    asked_s double precision NOT NULL,
    state character varying(16) NOT NULL,
    decided_s double precision,
    decided_by character varying(64) NOT NULL,
    reason text NOT NULL,
    certificate character varying(64)
);
CREATE TABLE public.revision (
    number integer NOT NULL,
    value integer NOT NULL
);
CREATE SEQUENCE public.revision_number_seq
    AS integer
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;
ALTER SEQUENCE public.revision_number_seq OWNED BY public.revision.number;
CREATE TABLE public.round_history (
    step_s integer NOT NULL,
    start_s bigint NOT NULL,
    project character varying(63) NOT NULL,
    durations text NOT NULL,
    longest_s double precision NOT NULL,
    gpu_s double precision NOT NULL,
    updates bigint NOT NULL,
    unmeasured_updates bigint NOT NULL
);
CREATE TABLE public.rounds (
    run integer NOT NULL,
    number integer NOT NULL,
    state character varying(16) NOT NULL,
    attempts integer NOT NULL,
    stage character varying(16) NOT NULL,
    opened_s double precision NOT NULL,
    closed_s double precision,
    committed_s double precision,
    online integer NOT NULL,
    cohort integer NOT NULL,
    wanted integer NOT NULL,
    quorum integer NOT NULL,
    survivors integer NOT NULL,
    because character varying(64) NOT NULL,
    received_bytes bigint NOT NULL,
    fold_s double precision,
    model_digest character varying(64) NOT NULL,
    until_s double precision,
    history_s double precision,
    cause character varying(32) DEFAULT ''::character varying NOT NULL
);
CREATE TABLE public.runs (
    number integer NOT NULL,
    name character varying(128) NOT NULL,
    title character varying(128) NOT NULL,
    project character varying(63) NOT NULL,
    priority integer NOT NULL,
    kind character varying(16) NOT NULL,
    state character varying(16) NOT NULL,
    reason text NOT NULL,
    config text NOT NULL,
    sites text NOT NULL,
    app_digest character varying(64) NOT NULL,
    submitted_by character varying(64) NOT NULL,
    submitted_s double precision NOT NULL,
    start_s double precision NOT NULL,
    changed_s double precision NOT NULL,
    finished_s double precision,
    flower_run character varying(20),
    lives integer NOT NULL,
    lines integer NOT NULL,
    rounds_wanted integer NOT NULL,
    rounds_done integer NOT NULL,
    from_line integer DEFAULT 0 NOT NULL,
    summary text DEFAULT ''::text NOT NULL,
    dataset text DEFAULT ''::text NOT NULL,
    purpose text DEFAULT ''::text NOT NULL,
    tags text DEFAULT '[]'::text NOT NULL,
    note text DEFAULT ''::text NOT NULL,
    wait text DEFAULT ''::text NOT NULL,
    suspensions integer DEFAULT 0 NOT NULL,
    deleted_by character varying(64) DEFAULT ''::character varying NOT NULL,
    is_purged boolean DEFAULT false NOT NULL,
    category character varying(16) DEFAULT 'training'::character varying NOT NULL,
    idempotency_key character varying(255),
    request_digest character varying(64),
    forecast text,
    cause character varying(32) DEFAULT ''::character varying NOT NULL
);
CREATE SEQUENCE public.runs_number_seq
    AS integer
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;
ALTER SEQUENCE public.runs_number_seq OWNED BY public.runs.number;
CREATE TABLE public.served (
    site integer NOT NULL,
    project character varying(63) NOT NULL,
    alias character varying(63) NOT NULL,
    active integer NOT NULL,
    previous integer NOT NULL,
    latest integer NOT NULL,
    state character varying(16) NOT NULL,
    reason text NOT NULL,
    since_s double precision NOT NULL,
    has_traffic boolean NOT NULL,
    requests bigint,
    errors bigint,
    p95_ms double precision,
    drift text,
    drift_since_s double precision
);
CREATE TABLE public.sign_in_links (
    sha256 character varying(64) NOT NULL,
    "user" integer NOT NULL,
    expires_s double precision NOT NULL
);
CREATE TABLE public.sites (
    number integer NOT NULL,
    id character varying(63) NOT NULL,
    state character varying(16) NOT NULL,
    reason text NOT NULL,
    created_s double precision NOT NULL,
    changed_s double precision NOT NULL,
    seen_s double precision,
    report text NOT NULL,
    labels text DEFAULT '{}'::text NOT NULL,
    standing character varying(48) DEFAULT ''::character varying NOT NULL,
    said text DEFAULT ''::text NOT NULL,
    holds_until_s double precision DEFAULT '0'::double precision NOT NULL,
    ledger_marks text DEFAULT '{}'::text NOT NULL,
    disconnected_s double precision,
    waiting_since_s double precision,
    undelivered_s double precision
);
CREATE SEQUENCE public.sites_number_seq
    AS integer
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;
ALTER SEQUENCE public.sites_number_seq OWNED BY public.sites.number;
CREATE TABLE public.stage_runs (
    run integer NOT NULL,
    execution integer NOT NULL,
    stage character varying(16) NOT NULL,
    role character varying(64) NOT NULL,
    is_awaited boolean NOT NULL
);
CREATE TABLE public.tallies (
    standing character varying(48) NOT NULL,
    sites integer NOT NULL
);
CREATE TABLE public.tokens (
    id character varying(32) NOT NULL,
    site integer NOT NULL,
    certificate_sha256 character varying(64) NOT NULL,
    issued_s double precision NOT NULL,
    expires_s double precision NOT NULL,
    new_keys boolean NOT NULL,
    used_s double precision,
    withdrawn_s double precision
);
CREATE TABLE public.totals (
    name character varying(32) NOT NULL,
    label character varying(64) NOT NULL,
    value double precision NOT NULL
);
CREATE TABLE public.usage_sums (
    run integer NOT NULL,
    site character varying(63) NOT NULL,
    energy_j double precision,
    measured integer NOT NULL,
    trainings integer NOT NULL,
    gpu_s double precision,
    cpu_s double precision,
    wall_s double precision,
    up_bytes bigint NOT NULL
);
CREATE TABLE public.users (
    number integer NOT NULL,
    name character varying(64) NOT NULL,
    role character varying(16) NOT NULL,
    projects text NOT NULL,
    subject character varying(255),
    created_s double precision NOT NULL,
    disabled_s double precision,
    may_submit_code boolean DEFAULT false NOT NULL
);
CREATE SEQUENCE public.users_number_seq
    AS integer
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;
ALTER SEQUENCE public.users_number_seq OWNED BY public.users.number;
CREATE TABLE public.uses (
    number integer NOT NULL,
    run integer NOT NULL,
    from_s double precision NOT NULL,
    to_s double precision,
    sites integer NOT NULL
);
CREATE SEQUENCE public.uses_number_seq
    AS integer
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;
ALTER SEQUENCE public.uses_number_seq OWNED BY public.uses.number;
CREATE TABLE public.web_sessions (
    sha256 character varying(64) NOT NULL,
    "user" integer NOT NULL,
    csrf character varying(64) NOT NULL,
    created_s double precision NOT NULL,
    expires_s double precision NOT NULL,
    token character varying(64)
);
ALTER TABLE ONLY public.aliases ALTER COLUMN number SET DEFAULT nextval('public.aliases_number_seq'::regclass);
ALTER TABLE ONLY public.events ALTER COLUMN number SET DEFAULT nextval('public.events_number_seq'::regclass);
ALTER TABLE ONLY public.executions ALTER COLUMN id SET DEFAULT nextval('public.executions_id_seq'::regclass);
ALTER TABLE ONLY public.models ALTER COLUMN number SET DEFAULT nextval('public.models_number_seq'::regclass);
ALTER TABLE ONLY public.notifications ALTER COLUMN number SET DEFAULT nextval('public.notifications_number_seq'::regclass);
ALTER TABLE ONLY public.pipelines ALTER COLUMN number SET DEFAULT nextval('public.pipelines_number_seq'::regclass);
ALTER TABLE ONLY public.release_floor ALTER COLUMN number SET DEFAULT nextval('public.release_floor_number_seq'::regclass);
ALTER TABLE ONLY public.releases ALTER COLUMN id SET DEFAULT nextval('public.releases_id_seq'::regclass);
ALTER TABLE ONLY public.replies ALTER COLUMN number SET DEFAULT nextval('public.replies_number_seq'::regclass);
ALTER TABLE ONLY public.revision ALTER COLUMN number SET DEFAULT nextval('public.revision_number_seq'::regclass);
ALTER TABLE ONLY public.runs ALTER COLUMN number SET DEFAULT nextval('public.runs_number_seq'::regclass);
ALTER TABLE ONLY public.sites ALTER COLUMN number SET DEFAULT nextval('public.sites_number_seq'::regclass);
ALTER TABLE ONLY public.users ALTER COLUMN number SET DEFAULT nextval('public.users_number_seq'::regclass);
ALTER TABLE ONLY public.uses ALTER COLUMN number SET DEFAULT nextval('public.uses_number_seq'::regclass);
INSERT INTO public.access_tokens VALUES ('sha256 ü', 1, 'name ü', 1.25, 1.25, 1.25, 1.25, 'parent ü', 'created_by ü');
INSERT INTO public.alembic_version VALUES ('0019');
INSERT INTO public.aliases VALUES (1, 'name ü', 1, 'by ü', 1.25, true);
INSERT INTO public.audit VALUES (1, 1.25, 'who ü', 'via ü', 'address ü', 'action ü', 'subject ü', 'before ü', 'after ü', 'chain ü');
INSERT INTO public.availability_history VALUES (1, 1, 1, 1, 1, 1, 1.25, '\x00ff6b6579');
INSERT INTO public.backfills VALUES ('step ü', 1, true);
INSERT INTO public.certificates VALUES ('sha256 ü', 1, 'sha256 ü', '\x00ff6b6579', 1.25, 1.25, 1, 1.25, 'ended_why ü', true);
INSERT INTO public.counters VALUES (1, 'run_id ü', 1, 1, 1);
INSERT INTO public.deleted_models VALUES (1, 1, 1, 1.25, 'deleted_by ü');
INSERT INTO public.device_logins VALUES ('sha256 ü', 'user_code ü', 'address ü', 1.25, 1.25, 'state ü', 1, 'token ü');
INSERT INTO public.events VALUES (1, 1, 1.25, 'what ü', 'words ü');
INSERT INTO public.executions VALUES (1, 1, 1, 1.25, 'idempotency_key ü', 'triggered_by ü', true, 'definition ü', 1, 'revision ü', 'author ü', 'author_via ü', 'state ü', 'stage ü', 'reason ü', 1, 1, 1, 'data_check ü', 'gate_plan ü', 'verdict ü', 'metrics ü', 1, 1.25, 1.25, 1.25);
INSERT INTO public.failures VALUES ('site ü', 'phase ü', 1, 1.25, 1, 1, 'code ü', 'reason ü');
INSERT INTO public.form_drafts VALUES ('name ü', 'sealed ü', 1.25);
INSERT INTO public.gateway_heartbeat VALUES (1, 1.25, 1.25);
INSERT INTO public.kept_answers VALUES ('name ü', 'sealed ü', 1.25);
INSERT INTO public.keys VALUES ('sha256 ü', 1, 'kind ü', '\x00ff6b6579', 1.25, 1.25, 'node_id ü');
INSERT INTO public.metric_summaries VALUES (1, 'place ü', 'name ü', 1, 1.25, 1.25, 1.25);
INSERT INTO public.metrics VALUES (1, 'place ü', 'name ü', 1, 1.25);
INSERT INTO public.model_results VALUES (1, 1, 'question ü', 1.25, 'result ü');
INSERT INTO public.models VALUES (1, 1, 1, 'digest ü', 'path ü', 1, 1, 'schema_digest ü', 'app_digest ü', 1.25, 'provenance ü', 1, 1);
INSERT INTO public.notifications VALUES (1, 'id ü', 'name ü', 'kind ü', 'subject ü', 1.25, 'summary ü', 'action ü', 1, 1.25, 1.25, 'answer ü');
INSERT INTO public.pipelines VALUES (1, 'project ü', 'name ü', 'definition ü', 1, 'source ü', 'revision ü', 'author ü', 'author_via ü', 'suspended_by ü', 'suspended_reason ü', 1, 1.25, 'data_baseline ü', 1, 1.25, 1.25, 1.25);
INSERT INTO public.projects VALUES ('name ü', 'description ü', 1.25, 1.25);
INSERT INTO public.recipients VALUES ('name ü', 1);
INSERT INTO public.release_floor VALUES (1, 1);
INSERT INTO public.releases VALUES (1, 'project ü', 'alias ü', 1, 1, 'digest ü', 'document ü', 'key ü', 'signature ü', 'sites ü', 'canary_labels ü', 'canaries ü', 1.25, 1.25, 'state ü', 'reason ü', 'by ü', 1.25, 1.25);
INSERT INTO public.replies VALUES (1, 1, 1, 1, 'phase ü', 'site ü', 'outcome ü', 'code ü', 'reason ü', 1.25, 1.25, 1, 1, 'report ü', 1.25, 'cause ü');
INSERT INTO public.requests VALUES ('id ü', 1, '\x00ff6b6579', '\x00ff6b6579', '\x00ff6b6579', 'fingerprint ü', 'version ü', 1.25, 'state ü', 1.25, 'decided_by ü', 'reason ü', 'sha256 ü');
INSERT INTO public.revision VALUES (1, 1);
INSERT INTO public.round_history VALUES (1, 1, 'project ü', 'durations ü', 1.25, 1.25, 1, 1);
INSERT INTO public.rounds VALUES (1, 1, 'state ü', 1, 'stage ü', 1.25, 1.25, 1.25, 1, 1, 1, 1, 1, 'because ü', 1, 1.25, 'model_digest ü', 1.25, 1.25, 'cause ü');
INSERT INTO public.runs VALUES (1, 'name ü', 'title ü', 'project ü', 1, 'kind ü', 'state ü', 'reason ü', 'config ü', 'sites ü', 'app_digest ü', 'submitted_by ü', 1.25, 1.25, 1.25, 1.25, 'flower_run ü', 1, 1, 1, 1, 1, 'summary ü', 'dataset ü', 'purpose ü', 'tags ü', 'note ü', 'wait ü', 1, 'deleted_by ü', true, 'category ü', 'idempotency_key ü', 'request_digest ü', 'forecast ü', 'cause ü');
INSERT INTO public.served VALUES (1, 'project ü', 'alias ü', 1, 1, 1, 'state ü', 'reason ü', 1.25, true, 1, 1, 1.25, 'drift ü', 1.25);
INSERT INTO public.sign_in_links VALUES ('sha256 ü', 1, 1.25);
INSERT INTO public.sites VALUES (1, 'id ü', 'state ü', 'reason ü', 1.25, 1.25, 1.25, 'report ü', 'labels ü', 'standing ü', 'said ü', 1.25, 'ledger_marks ü', 1.25, 1.25, 1.25);
INSERT INTO public.stage_runs VALUES (1, 1, 'stage ü', 'role ü', true);
INSERT INTO public.tallies VALUES ('standing ü', 1);
INSERT INTO public.tokens VALUES ('id ü', 1, 'certificate_sha256 ü', 1.25, 1.25, true, 1.25, 1.25);
INSERT INTO public.totals VALUES ('name ü', 'label ü', 1.25);
INSERT INTO public.usage_sums VALUES (1, 'site ü', 1.25, 1, 1, 1.25, 1.25, 1.25, 1);
INSERT INTO public.users VALUES (1, 'name ü', 'role ü', 'projects ü', 'subject ü', 1.25, 1.25, true);
INSERT INTO public.uses VALUES (1, 1, 1.25, 1.25, 1);
INSERT INTO public.web_sessions VALUES ('sha256 ü', 1, 'csrf ü', 1.25, 1.25, 'token ü');
SELECT pg_catalog.setval('public.aliases_number_seq', 1, false);
SELECT pg_catalog.setval('public.events_number_seq', 1, false);
SELECT pg_catalog.setval('public.executions_id_seq', 1, false);
SELECT pg_catalog.setval('public.models_number_seq', 1, false);
SELECT pg_catalog.setval('public.notifications_number_seq', 1, false);
SELECT pg_catalog.setval('public.pipelines_number_seq', 1, false);
SELECT pg_catalog.setval('public.release_floor_number_seq', 1, false);
SELECT pg_catalog.setval('public.releases_id_seq', 1, false);
SELECT pg_catalog.setval('public.replies_number_seq', 1, false);
SELECT pg_catalog.setval('public.revision_number_seq', 1, false);
SELECT pg_catalog.setval('public.runs_number_seq', 1, false);
SELECT pg_catalog.setval('public.sites_number_seq', 1, false);
SELECT pg_catalog.setval('public.users_number_seq', 1, false);
SELECT pg_catalog.setval('public.uses_number_seq', 1, false);
ALTER TABLE ONLY public.alembic_version
    ADD CONSTRAINT alembic_version_pkc PRIMARY KEY (version_num);
ALTER TABLE ONLY public.access_tokens
    ADD CONSTRAINT pk_access_tokens PRIMARY KEY (sha256);
ALTER TABLE ONLY public.aliases
    ADD CONSTRAINT pk_aliases PRIMARY KEY (number);
ALTER TABLE ONLY public.audit
    ADD CONSTRAINT pk_audit PRIMARY KEY (number);
ALTER TABLE ONLY public.availability_history
    ADD CONSTRAINT pk_availability_history PRIMARY KEY (step_s, start_s);
ALTER TABLE ONLY public.backfills
    ADD CONSTRAINT pk_backfills PRIMARY KEY (step, run);
ALTER TABLE ONLY public.certificates
    ADD CONSTRAINT pk_certificates PRIMARY KEY (sha256);
ALTER TABLE ONLY public.counters
    ADD CONSTRAINT pk_counters PRIMARY KEY (site, run_id);
ALTER TABLE ONLY public.deleted_models
    ADD CONSTRAINT pk_deleted_models PRIMARY KEY (number);
ALTER TABLE ONLY public.device_logins
    ADD CONSTRAINT pk_device_logins PRIMARY KEY (sha256);
ALTER TABLE ONLY public.events
    ADD CONSTRAINT pk_events PRIMARY KEY (number);
ALTER TABLE ONLY public.executions
    ADD CONSTRAINT pk_executions PRIMARY KEY (id);
ALTER TABLE ONLY public.failures
    ADD CONSTRAINT pk_failures PRIMARY KEY (site, phase);
ALTER TABLE ONLY public.form_drafts
    ADD CONSTRAINT pk_form_drafts PRIMARY KEY (name);
ALTER TABLE ONLY public.gateway_heartbeat
    ADD CONSTRAINT pk_gateway_heartbeat PRIMARY KEY (number);
ALTER TABLE ONLY public.kept_answers
    ADD CONSTRAINT pk_kept_answers PRIMARY KEY (name);
ALTER TABLE ONLY public.keys
    ADD CONSTRAINT pk_keys PRIMARY KEY (sha256);
ALTER TABLE ONLY public.metric_summaries
    ADD CONSTRAINT pk_metric_summaries PRIMARY KEY (run, place, name);
ALTER TABLE ONLY public.metrics
    ADD CONSTRAINT pk_metrics PRIMARY KEY (run, place, name, round);
ALTER TABLE ONLY public.model_results
    ADD CONSTRAINT pk_model_results PRIMARY KEY (model, run);
ALTER TABLE ONLY public.models
    ADD CONSTRAINT pk_models PRIMARY KEY (number);
ALTER TABLE ONLY public.notifications
    ADD CONSTRAINT pk_notifications PRIMARY KEY (number);
ALTER TABLE ONLY public.pipelines
    ADD CONSTRAINT pk_pipelines PRIMARY KEY (number);
ALTER TABLE ONLY public.projects
    ADD CONSTRAINT pk_projects PRIMARY KEY (name);
ALTER TABLE ONLY public.recipients
    ADD CONSTRAINT pk_recipients PRIMARY KEY (name);
ALTER TABLE ONLY public.release_floor
    ADD CONSTRAINT pk_release_floor PRIMARY KEY (number);
ALTER TABLE ONLY public.releases
    ADD CONSTRAINT pk_releases PRIMARY KEY (id);
ALTER TABLE ONLY public.replies
    ADD CONSTRAINT pk_replies PRIMARY KEY (number);
ALTER TABLE ONLY public.requests
    ADD CONSTRAINT pk_requests PRIMARY KEY (token);
ALTER TABLE ONLY public.revision
    ADD CONSTRAINT pk_revision PRIMARY KEY (number);
ALTER TABLE ONLY public.round_history
    ADD CONSTRAINT pk_round_history PRIMARY KEY (step_s, start_s, project);
ALTER TABLE ONLY public.rounds
    ADD CONSTRAINT pk_rounds PRIMARY KEY (run, number);
ALTER TABLE ONLY public.runs
    ADD CONSTRAINT pk_runs PRIMARY KEY (number);
ALTER TABLE ONLY public.served
    ADD CONSTRAINT pk_served PRIMARY KEY (site, project, alias);
ALTER TABLE ONLY public.sign_in_links
    ADD CONSTRAINT pk_sign_in_links PRIMARY KEY (sha256);
ALTER TABLE ONLY public.sites
    ADD CONSTRAINT pk_sites PRIMARY KEY (number);
ALTER TABLE ONLY public.stage_runs
    ADD CONSTRAINT pk_stage_runs PRIMARY KEY (run);
ALTER TABLE ONLY public.tallies
    ADD CONSTRAINT pk_tallies PRIMARY KEY (standing);
ALTER TABLE ONLY public.tokens
    ADD CONSTRAINT pk_tokens PRIMARY KEY (id);
ALTER TABLE ONLY public.totals
    ADD CONSTRAINT pk_totals PRIMARY KEY (name, label);
ALTER TABLE ONLY public.usage_sums
    ADD CONSTRAINT pk_usage_sums PRIMARY KEY (run, site);
ALTER TABLE ONLY public.users
    ADD CONSTRAINT pk_users PRIMARY KEY (number);
ALTER TABLE ONLY public.uses
    ADD CONSTRAINT pk_uses PRIMARY KEY (number);
ALTER TABLE ONLY public.web_sessions
    ADD CONSTRAINT pk_web_sessions PRIMARY KEY (sha256);
ALTER TABLE ONLY public.device_logins
    ADD CONSTRAINT uq_device_logins_user_code UNIQUE (user_code);
ALTER TABLE ONLY public.executions
    ADD CONSTRAINT uq_executions_idempotency_key UNIQUE (pipeline, idempotency_key);
ALTER TABLE ONLY public.executions
    ADD CONSTRAINT uq_executions_pipeline UNIQUE (pipeline, number);
ALTER TABLE ONLY public.executions
    ADD CONSTRAINT uq_executions_scheduled_s UNIQUE (pipeline, scheduled_s);
ALTER TABLE ONLY public.notifications
    ADD CONSTRAINT uq_notifications_id UNIQUE (id);
ALTER TABLE ONLY public.pipelines
    ADD CONSTRAINT uq_pipelines_project UNIQUE (project, name);
ALTER TABLE ONLY public.releases
    ADD CONSTRAINT uq_releases_project UNIQUE (project, alias, number);
ALTER TABLE ONLY public.runs
    ADD CONSTRAINT uq_runs_name UNIQUE (name);
ALTER TABLE ONLY public.sites
    ADD CONSTRAINT uq_sites_id UNIQUE (id);
ALTER TABLE ONLY public.tokens
    ADD CONSTRAINT uq_tokens_certificate_sha256 UNIQUE (certificate_sha256);
ALTER TABLE ONLY public.users
    ADD CONSTRAINT uq_users_name UNIQUE (name);
ALTER TABLE ONLY public.users
    ADD CONSTRAINT uq_users_subject UNIQUE (subject);
CREATE INDEX ix_access_tokens_user ON public.access_tokens USING btree ("user");
CREATE INDEX ix_aliases_name ON public.aliases USING btree (name);
CREATE INDEX ix_audit_action ON public.audit USING btree (action);
CREATE INDEX ix_audit_subject ON public.audit USING btree (subject);
CREATE INDEX ix_certificates_site ON public.certificates USING btree (site);
CREATE INDEX ix_events_site ON public.events USING btree (site);
CREATE INDEX ix_executions_state ON public.executions USING btree (state);
CREATE INDEX ix_kept_answers_expires_s ON public.kept_answers USING btree (expires_s);
CREATE INDEX ix_keys_site ON public.keys USING btree (site);
CREATE INDEX ix_model_results_run ON public.model_results USING btree (run);
CREATE INDEX ix_models_run ON public.models USING btree (run);
CREATE INDEX ix_notifications_recipient ON public.notifications USING btree (recipient);
CREATE INDEX ix_pipelines_next_s ON public.pipelines USING btree (next_s);
CREATE INDEX ix_replies_asked ON public.replies USING btree (site) WHERE ((outcome)::text = 'asked'::text);
CREATE INDEX ix_replies_run_round ON public.replies USING btree (run, round);
CREATE INDEX ix_replies_site ON public.replies USING btree (site, number);
CREATE INDEX ix_replies_unsuccessful ON public.replies USING btree (site, number) WHERE ((outcome)::text = ANY ((ARRAY['failed'::character varying, 'late'::character varying, 'missing'::character varying])::text[]));
CREATE INDEX ix_requests_site ON public.requests USING btree (site);
CREATE INDEX ix_rounds_not_in_history ON public.rounds USING btree (run, number) WHERE ((history_s IS NULL) AND (committed_s IS NOT NULL));
CREATE INDEX ix_runs_counted ON public.runs USING btree (project, state, category);
CREATE INDEX ix_runs_directions ON public.runs USING btree (category) WHERE (replace(config, '"directions": {'::text, ''::text) <> config);
CREATE UNIQUE INDEX ix_runs_idempotency_key ON public.runs USING btree (submitted_by, idempotency_key);
CREATE INDEX ix_runs_project ON public.runs USING btree (project);
CREATE INDEX ix_runs_state ON public.runs USING btree (state);
CREATE INDEX ix_runs_state_changed_s ON public.runs USING btree (state, changed_s);
CREATE INDEX ix_runs_tagged ON public.runs USING btree (category) WHERE (tags <> '[]'::text);
CREATE INDEX ix_served_project ON public.served USING btree (project, alias);
CREATE INDEX ix_sites_holds_until_s ON public.sites USING btree (holds_until_s);
CREATE INDEX ix_sites_standing ON public.sites USING btree (standing, id);
CREATE INDEX ix_stage_runs_execution ON public.stage_runs USING btree (execution);
CREATE INDEX ix_stage_runs_is_awaited ON public.stage_runs USING btree (is_awaited);
CREATE INDEX ix_tokens_site ON public.tokens USING btree (site);
CREATE INDEX ix_usage_sums_site ON public.usage_sums USING btree (site);
CREATE INDEX ix_uses_run ON public.uses USING btree (run);
CREATE INDEX ix_web_sessions_user ON public.web_sessions USING btree ("user");
ALTER TABLE ONLY public.access_tokens
    ADD CONSTRAINT fk_access_tokens_user FOREIGN KEY ("user") REFERENCES public.users(number);
ALTER TABLE ONLY public.aliases
    ADD CONSTRAINT fk_aliases_model FOREIGN KEY (model) REFERENCES public.models(number);
ALTER TABLE ONLY public.certificates
    ADD CONSTRAINT fk_certificates_key FOREIGN KEY (key) REFERENCES public.keys(sha256);
ALTER TABLE ONLY public.certificates
    ADD CONSTRAINT fk_certificates_site FOREIGN KEY (site) REFERENCES public.sites(number);
ALTER TABLE ONLY public.counters
    ADD CONSTRAINT fk_counters_site FOREIGN KEY (site) REFERENCES public.sites(number);
ALTER TABLE ONLY public.deleted_models
    ADD CONSTRAINT fk_deleted_models_run FOREIGN KEY (run) REFERENCES public.runs(number);
ALTER TABLE ONLY public.device_logins
    ADD CONSTRAINT fk_device_logins_user FOREIGN KEY ("user") REFERENCES public.users(number);
ALTER TABLE ONLY public.events
    ADD CONSTRAINT fk_events_site FOREIGN KEY (site) REFERENCES public.sites(number);
ALTER TABLE ONLY public.executions
    ADD CONSTRAINT fk_executions_pipeline FOREIGN KEY (pipeline) REFERENCES public.pipelines(number);
ALTER TABLE ONLY public.failures
    ADD CONSTRAINT fk_failures_run FOREIGN KEY (run) REFERENCES public.runs(number);
ALTER TABLE ONLY public.keys
    ADD CONSTRAINT fk_keys_site FOREIGN KEY (site) REFERENCES public.sites(number);
ALTER TABLE ONLY public.metric_summaries
    ADD CONSTRAINT fk_metric_summaries_run FOREIGN KEY (run) REFERENCES public.runs(number);
ALTER TABLE ONLY public.metrics
    ADD CONSTRAINT fk_metrics_run FOREIGN KEY (run) REFERENCES public.runs(number);
ALTER TABLE ONLY public.model_results
    ADD CONSTRAINT fk_model_results_model FOREIGN KEY (model) REFERENCES public.models(number) ON DELETE CASCADE;
ALTER TABLE ONLY public.model_results
    ADD CONSTRAINT fk_model_results_run FOREIGN KEY (run) REFERENCES public.runs(number);
ALTER TABLE ONLY public.models
    ADD CONSTRAINT fk_models_run FOREIGN KEY (run) REFERENCES public.runs(number);
ALTER TABLE ONLY public.notifications
    ADD CONSTRAINT fk_notifications_recipient FOREIGN KEY (recipient) REFERENCES public.recipients(name);
ALTER TABLE ONLY public.releases
    ADD CONSTRAINT fk_releases_model FOREIGN KEY (model) REFERENCES public.models(number);
ALTER TABLE ONLY public.replies
    ADD CONSTRAINT fk_replies_run FOREIGN KEY (run) REFERENCES public.runs(number);
ALTER TABLE ONLY public.requests
    ADD CONSTRAINT fk_requests_certificate FOREIGN KEY (certificate) REFERENCES public.certificates(sha256);
ALTER TABLE ONLY public.requests
    ADD CONSTRAINT fk_requests_site FOREIGN KEY (site) REFERENCES public.sites(number);
ALTER TABLE ONLY public.requests
    ADD CONSTRAINT fk_requests_token FOREIGN KEY (token) REFERENCES public.tokens(id);
ALTER TABLE ONLY public.rounds
    ADD CONSTRAINT fk_rounds_run FOREIGN KEY (run) REFERENCES public.runs(number);
ALTER TABLE ONLY public.served
    ADD CONSTRAINT fk_served_site FOREIGN KEY (site) REFERENCES public.sites(number);
ALTER TABLE ONLY public.sign_in_links
    ADD CONSTRAINT fk_sign_in_links_user FOREIGN KEY ("user") REFERENCES public.users(number);
ALTER TABLE ONLY public.stage_runs
    ADD CONSTRAINT fk_stage_runs_execution FOREIGN KEY (execution) REFERENCES public.executions(id);
ALTER TABLE ONLY public.stage_runs
    ADD CONSTRAINT fk_stage_runs_run FOREIGN KEY (run) REFERENCES public.runs(number);
ALTER TABLE ONLY public.tokens
    ADD CONSTRAINT fk_tokens_site FOREIGN KEY (site) REFERENCES public.sites(number);
ALTER TABLE ONLY public.usage_sums
    ADD CONSTRAINT fk_usage_sums_run FOREIGN KEY (run) REFERENCES public.runs(number);
ALTER TABLE ONLY public.uses
    ADD CONSTRAINT fk_uses_run FOREIGN KEY (run) REFERENCES public.runs(number);
ALTER TABLE ONLY public.web_sessions
    ADD CONSTRAINT fk_web_sessions_user FOREIGN KEY ("user") REFERENCES public.users(number);
