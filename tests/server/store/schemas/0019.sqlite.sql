BEGIN TRANSACTION;
CREATE TABLE access_tokens (
	sha256 VARCHAR(64) NOT NULL, 
	user INTEGER NOT NULL, 
	name VARCHAR(64) NOT NULL, 
	created_s DOUBLE NOT NULL, 
	expires_s DOUBLE NOT NULL, 
	used_s DOUBLE, 
	revoked_s DOUBLE, parent VARCHAR(64), created_by VARCHAR(64), 
	CONSTRAINT pk_access_tokens PRIMARY KEY (sha256), 
	CONSTRAINT fk_access_tokens_user FOREIGN KEY(user) REFERENCES users (number)
);
INSERT INTO "access_tokens" VALUES('sha256 ü',1,'name ü',1.25,1.25,1.25,1.25,'parent ü','created_by ü');
CREATE TABLE alembic_version (
	version_num VARCHAR(32) NOT NULL, 
	CONSTRAINT alembic_version_pkc PRIMARY KEY (version_num)
);
INSERT INTO "alembic_version" VALUES('0019');
CREATE TABLE aliases (
	number INTEGER NOT NULL, 
	name VARCHAR(63) NOT NULL, 
	model INTEGER NOT NULL, 
	"by" VARCHAR(64) NOT NULL, 
	at_s DOUBLE NOT NULL, is_global BOOLEAN DEFAULT 0 NOT NULL, 
	CONSTRAINT pk_aliases PRIMARY KEY (number), 
	CONSTRAINT fk_aliases_model FOREIGN KEY(model) REFERENCES models (number)
);
INSERT INTO "aliases" VALUES(1,'name ü',1,'by ü',1.25,1);
CREATE TABLE audit (
	number INTEGER NOT NULL, 
	at_s DOUBLE NOT NULL, 
	who VARCHAR(64) NOT NULL, 
	via VARCHAR(16) NOT NULL, 
	address VARCHAR(64) NOT NULL, 
	action VARCHAR(64) NOT NULL, 
	subject VARCHAR(128) NOT NULL, 
	"before" TEXT NOT NULL, 
	"after" TEXT NOT NULL, 
	chain VARCHAR(64) NOT NULL, 
	CONSTRAINT pk_audit PRIMARY KEY (number)
);
INSERT INTO "audit" VALUES(1,1.25,'who ü','via ü','address ü','action ü','subject ü','before ü','after ü','chain ü');
CREATE TABLE availability_history (
	step_s INTEGER NOT NULL, 
	start_s BIGINT NOT NULL, 
	observed_s INTEGER NOT NULL, 
	enrolled_site_s BIGINT NOT NULL, 
	online_site_s BIGINT NOT NULL, 
	online_gpu_s BIGINT NOT NULL, 
	lowest_share DOUBLE, 
	by_site BLOB NOT NULL, 
	CONSTRAINT pk_availability_history PRIMARY KEY (step_s, start_s)
);
INSERT INTO "availability_history" VALUES(1,1,1,1,1,1,1.25,X'00FF6B6579');
CREATE TABLE backfills (
	step VARCHAR(16) NOT NULL, 
	run INTEGER NOT NULL, 
	awaits_journal BOOLEAN NOT NULL, 
	CONSTRAINT pk_backfills PRIMARY KEY (step, run)
);
INSERT INTO "backfills" VALUES('step ü',1,1);
CREATE TABLE certificates (
	sha256 VARCHAR(64) NOT NULL, 
	site INTEGER NOT NULL, 
	"key" VARCHAR(64) NOT NULL, 
	der BLOB NOT NULL, 
	issued_s DOUBLE NOT NULL, 
	expires_s DOUBLE NOT NULL, 
	authority INTEGER NOT NULL, 
	ended_s DOUBLE, 
	ended_why TEXT NOT NULL, is_site_revoked BOOLEAN DEFAULT 0 NOT NULL, 
	CONSTRAINT pk_certificates PRIMARY KEY (sha256), 
	CONSTRAINT fk_certificates_key FOREIGN KEY("key") REFERENCES keys (sha256), 
	CONSTRAINT fk_certificates_site FOREIGN KEY(site) REFERENCES sites (number)
);
INSERT INTO "certificates" VALUES('sha256 ü',1,'sha256 ü',X'00FF6B6579',1.25,1.25,1,1.25,'ended_why ü',1);
CREATE TABLE counters (
	site INTEGER NOT NULL, 
	run_id VARCHAR(20) NOT NULL, 
	up_bytes BIGINT NOT NULL, 
	down_bytes BIGINT NOT NULL, 
	calls BIGINT NOT NULL, 
	CONSTRAINT pk_counters PRIMARY KEY (site, run_id), 
	CONSTRAINT fk_counters_site FOREIGN KEY(site) REFERENCES sites (number)
);
INSERT INTO "counters" VALUES(1,'run_id ü',1,1,1);
CREATE TABLE deleted_models (
	number INTEGER NOT NULL, 
	run INTEGER NOT NULL, 
	round INTEGER NOT NULL, 
	deleted_s DOUBLE NOT NULL, 
	deleted_by VARCHAR(64) NOT NULL, 
	CONSTRAINT pk_deleted_models PRIMARY KEY (number), 
	CONSTRAINT fk_deleted_models_run FOREIGN KEY(run) REFERENCES runs (number)
);
INSERT INTO "deleted_models" VALUES(1,1,1,1.25,'deleted_by ü');
CREATE TABLE device_logins (
	sha256 VARCHAR(64) NOT NULL, 
	user_code VARCHAR(16) NOT NULL, 
	address VARCHAR(64) NOT NULL, 
	created_s DOUBLE NOT NULL, 
	expires_s DOUBLE NOT NULL, 
	state VARCHAR(16) NOT NULL, 
	user INTEGER, token VARCHAR(64), 
	CONSTRAINT pk_device_logins PRIMARY KEY (sha256), 
	CONSTRAINT fk_device_logins_user FOREIGN KEY(user) REFERENCES users (number), 
	CONSTRAINT uq_device_logins_user_code UNIQUE (user_code)
);
INSERT INTO "device_logins" VALUES('sha256 ü','user_code ü','address ü',1.25,1.25,'state ü',1,'token ü');
CREATE TABLE events (
	number INTEGER NOT NULL, 
	site INTEGER NOT NULL, 
	at_s DOUBLE NOT NULL, 
	what VARCHAR(32) NOT NULL, 
	words TEXT NOT NULL, 
	CONSTRAINT pk_events PRIMARY KEY (number), 
	CONSTRAINT fk_events_site FOREIGN KEY(site) REFERENCES sites (number)
);
INSERT INTO "events" VALUES(1,1,1.25,'what ü','words ü');
CREATE TABLE executions (
	id INTEGER NOT NULL, 
	pipeline INTEGER NOT NULL, 
	number INTEGER NOT NULL, 
	scheduled_s DOUBLE, 
	idempotency_key VARCHAR(255), 
	triggered_by VARCHAR(64) NOT NULL, 
	is_forced BOOLEAN NOT NULL, 
	definition TEXT NOT NULL, 
	generation INTEGER NOT NULL, 
	revision TEXT NOT NULL, 
	author VARCHAR(64) NOT NULL, 
	author_via VARCHAR(16) NOT NULL, 
	state VARCHAR(24) NOT NULL, 
	stage VARCHAR(16) NOT NULL, 
	reason TEXT NOT NULL, 
	model INTEGER, 
	previous_model INTEGER, 
	release INTEGER, 
	data_check TEXT NOT NULL, 
	gate_plan TEXT NOT NULL, 
	verdict TEXT NOT NULL, 
	metrics TEXT NOT NULL, 
	gate_attempts INTEGER NOT NULL, 
	created_s DOUBLE NOT NULL, 
	changed_s DOUBLE NOT NULL, 
	finished_s DOUBLE, 
	CONSTRAINT pk_executions PRIMARY KEY (id), 
	CONSTRAINT fk_executions_pipeline FOREIGN KEY(pipeline) REFERENCES pipelines (number), 
	CONSTRAINT uq_executions_pipeline UNIQUE (pipeline, number), 
	CONSTRAINT uq_executions_scheduled_s UNIQUE (pipeline, scheduled_s), 
	CONSTRAINT uq_executions_idempotency_key UNIQUE (pipeline, idempotency_key)
);
INSERT INTO "executions" VALUES(1,1,1,1.25,'idempotency_key ü','triggered_by ü',1,'definition ü',1,'revision ü','author ü','author_via ü','state ü','stage ü','reason ü',1,1,1,'data_check ü','gate_plan ü','verdict ü','metrics ü',1,1.25,1.25,1.25);
CREATE TABLE failures (
	site VARCHAR(63) NOT NULL, 
	phase VARCHAR(16) NOT NULL, 
	count INTEGER NOT NULL, 
	since_s DOUBLE NOT NULL, 
	run INTEGER NOT NULL, 
	round INTEGER NOT NULL, 
	code VARCHAR(32) NOT NULL, 
	reason TEXT NOT NULL, 
	CONSTRAINT pk_failures PRIMARY KEY (site, phase), 
	CONSTRAINT fk_failures_run FOREIGN KEY(run) REFERENCES runs (number)
);
INSERT INTO "failures" VALUES('site ü','phase ü',1,1.25,1,1,'code ü','reason ü');
CREATE TABLE form_drafts (
	name VARCHAR(64) NOT NULL, 
	sealed TEXT NOT NULL, 
	expires_s DOUBLE NOT NULL, 
	CONSTRAINT pk_form_drafts PRIMARY KEY (name)
);
INSERT INTO "form_drafts" VALUES('name ü','sealed ü',1.25);
CREATE TABLE gateway_heartbeat (
	number INTEGER NOT NULL, 
	started_s DOUBLE NOT NULL, 
	at_s DOUBLE NOT NULL, 
	CONSTRAINT pk_gateway_heartbeat PRIMARY KEY (number)
);
INSERT INTO "gateway_heartbeat" VALUES(1,1.25,1.25);
CREATE TABLE kept_answers (
	name VARCHAR(64) NOT NULL, 
	sealed TEXT NOT NULL, 
	expires_s DOUBLE NOT NULL, 
	CONSTRAINT pk_kept_answers PRIMARY KEY (name)
);
INSERT INTO "kept_answers" VALUES('name ü','sealed ü',1.25);
CREATE TABLE keys (
	sha256 VARCHAR(64) NOT NULL, 
	site INTEGER NOT NULL, 
	kind VARCHAR(16) NOT NULL, 
	public BLOB NOT NULL, 
	since_s DOUBLE NOT NULL, 
	until_s DOUBLE, 
	node_id VARCHAR(20), 
	CONSTRAINT pk_keys PRIMARY KEY (sha256), 
	CONSTRAINT fk_keys_site FOREIGN KEY(site) REFERENCES sites (number)
);
INSERT INTO "keys" VALUES('sha256 ü',1,'kind ü',X'00FF6B6579',1.25,1.25,'node_id ü');
CREATE TABLE metric_summaries (
	run INTEGER NOT NULL, 
	place VARCHAR(16) NOT NULL, 
	name VARCHAR(64) NOT NULL, 
	round INTEGER NOT NULL, 
	last DOUBLE NOT NULL, 
	lowest DOUBLE, 
	highest DOUBLE, 
	CONSTRAINT pk_metric_summaries PRIMARY KEY (run, place, name), 
	CONSTRAINT fk_metric_summaries_run FOREIGN KEY(run) REFERENCES runs (number)
);
INSERT INTO "metric_summaries" VALUES(1,'place ü','name ü',1,1.25,1.25,1.25);
CREATE TABLE metrics (
	run INTEGER NOT NULL, 
	place VARCHAR(16) NOT NULL, 
	name VARCHAR(64) NOT NULL, 
	round INTEGER NOT NULL, 
	value DOUBLE NOT NULL, 
	CONSTRAINT pk_metrics PRIMARY KEY (run, place, name, round), 
	CONSTRAINT fk_metrics_run FOREIGN KEY(run) REFERENCES runs (number)
);
INSERT INTO "metrics" VALUES(1,'place ü','name ü',1,1.25);
CREATE TABLE model_results (
	model INTEGER NOT NULL, 
	run INTEGER NOT NULL, 
	question VARCHAR(16) NOT NULL, 
	at_s DOUBLE NOT NULL, 
	result TEXT NOT NULL, 
	CONSTRAINT pk_model_results PRIMARY KEY (model, run), 
	CONSTRAINT fk_model_results_model FOREIGN KEY(model) REFERENCES models (number) ON DELETE CASCADE, 
	CONSTRAINT fk_model_results_run FOREIGN KEY(run) REFERENCES runs (number)
);
INSERT INTO "model_results" VALUES(1,1,'question ü',1.25,'result ü');
CREATE TABLE models (
	number INTEGER NOT NULL, 
	run INTEGER NOT NULL, 
	round INTEGER NOT NULL, 
	digest VARCHAR(64) NOT NULL, 
	path TEXT NOT NULL, 
	size_bytes BIGINT NOT NULL, 
	parameters BIGINT NOT NULL, 
	schema_digest VARCHAR(64) NOT NULL, 
	app_digest VARCHAR(64) NOT NULL, 
	created_s DOUBLE NOT NULL, provenance TEXT DEFAULT '' NOT NULL, parent_run INTEGER, parent_round INTEGER, 
	CONSTRAINT pk_models PRIMARY KEY (number), 
	CONSTRAINT fk_models_run FOREIGN KEY(run) REFERENCES runs (number)
);
INSERT INTO "models" VALUES(1,1,1,'digest ü','path ü',1,1,'schema_digest ü','app_digest ü',1.25,'provenance ü',1,1);
CREATE TABLE notifications (
	number INTEGER NOT NULL, 
	id VARCHAR(32) NOT NULL, 
	recipient VARCHAR(64) NOT NULL, 
	kind VARCHAR(32) NOT NULL, 
	subject VARCHAR(128) NOT NULL, 
	at_s DOUBLE NOT NULL, 
	summary TEXT NOT NULL, 
	action TEXT NOT NULL, 
	tries INTEGER NOT NULL, 
	next_s DOUBLE NOT NULL, 
	told_s DOUBLE, 
	answer TEXT NOT NULL, 
	CONSTRAINT pk_notifications PRIMARY KEY (number), 
	CONSTRAINT fk_notifications_recipient FOREIGN KEY(recipient) REFERENCES recipients (name), 
	CONSTRAINT uq_notifications_id UNIQUE (id)
);
INSERT INTO "notifications" VALUES(1,'id ü','name ü','kind ü','subject ü',1.25,'summary ü','action ü',1,1.25,1.25,'answer ü');
CREATE TABLE pipelines (
	number INTEGER NOT NULL, 
	project VARCHAR(63) NOT NULL, 
	name VARCHAR(63) NOT NULL, 
	definition TEXT NOT NULL, 
	generation INTEGER NOT NULL, 
	source TEXT NOT NULL, 
	revision TEXT NOT NULL, 
	author VARCHAR(64) NOT NULL, 
	author_via VARCHAR(16) NOT NULL, 
	suspended_by VARCHAR(64) NOT NULL, 
	suspended_reason TEXT NOT NULL, 
	failures INTEGER NOT NULL, 
	next_s DOUBLE, 
	data_baseline TEXT NOT NULL, 
	executions INTEGER NOT NULL, 
	created_s DOUBLE NOT NULL, 
	changed_s DOUBLE NOT NULL, 
	deleted_s DOUBLE, 
	CONSTRAINT pk_pipelines PRIMARY KEY (number), 
	CONSTRAINT uq_pipelines_project UNIQUE (project, name)
);
INSERT INTO "pipelines" VALUES(1,'project ü','name ü','definition ü',1,'source ü','revision ü','author ü','author_via ü','suspended_by ü','suspended_reason ü',1,1.25,'data_baseline ü',1,1.25,1.25,1.25);
CREATE TABLE projects (
	name VARCHAR(63) NOT NULL, 
	description TEXT NOT NULL, 
	created_s DOUBLE NOT NULL, 
	archived_s DOUBLE, 
	CONSTRAINT pk_projects PRIMARY KEY (name)
);
INSERT INTO "projects" VALUES('name ü','description ü',1.25,1.25);
CREATE TABLE recipients (
	name VARCHAR(64) NOT NULL, 
	audit INTEGER NOT NULL, 
	CONSTRAINT pk_recipients PRIMARY KEY (name)
);
INSERT INTO "recipients" VALUES('name ü',1);
CREATE TABLE release_floor (
	number INTEGER NOT NULL, 
	value INTEGER NOT NULL, 
	CONSTRAINT pk_release_floor PRIMARY KEY (number)
);
INSERT INTO "release_floor" VALUES(1,1);
CREATE TABLE releases (
	id INTEGER NOT NULL, 
	project VARCHAR(63) NOT NULL, 
	alias VARCHAR(63) NOT NULL, 
	number INTEGER NOT NULL, 
	model INTEGER NOT NULL, 
	digest VARCHAR(64) NOT NULL, 
	document TEXT NOT NULL, 
	"key" VARCHAR(64) NOT NULL, 
	signature VARCHAR(128) NOT NULL, 
	sites TEXT NOT NULL, 
	canary_labels TEXT NOT NULL, 
	canaries TEXT NOT NULL, 
	soak_s DOUBLE NOT NULL, 
	soak_ends_s DOUBLE, 
	state VARCHAR(16) NOT NULL, 
	reason TEXT NOT NULL, 
	"by" VARCHAR(64) NOT NULL, 
	created_s DOUBLE NOT NULL, 
	changed_s DOUBLE NOT NULL, 
	CONSTRAINT pk_releases PRIMARY KEY (id), 
	CONSTRAINT fk_releases_model FOREIGN KEY(model) REFERENCES models (number), 
	CONSTRAINT uq_releases_project UNIQUE (project, alias, number)
);
INSERT INTO "releases" VALUES(1,'project ü','alias ü',1,1,'digest ü','document ü','key ü','signature ü','sites ü','canary_labels ü','canaries ü',1.25,1.25,'state ü','reason ü','by ü',1.25,1.25);
CREATE TABLE replies (
	number INTEGER NOT NULL, 
	run INTEGER NOT NULL, 
	round INTEGER NOT NULL, 
	attempt INTEGER NOT NULL, 
	phase VARCHAR(16) NOT NULL, 
	site VARCHAR(63) NOT NULL, 
	outcome VARCHAR(16) NOT NULL, 
	code VARCHAR(32) NOT NULL, 
	reason TEXT NOT NULL, 
	at_s DOUBLE NOT NULL, 
	waited_s DOUBLE, 
	size_bytes BIGINT NOT NULL, 
	num_examples INTEGER, 
	report TEXT NOT NULL, until_s DOUBLE, cause VARCHAR(32) DEFAULT '' NOT NULL, 
	CONSTRAINT pk_replies PRIMARY KEY (number), 
	CONSTRAINT fk_replies_run FOREIGN KEY(run) REFERENCES runs (number)
);
INSERT INTO "replies" VALUES(1,1,1,1,'phase ü','site ü','outcome ü','code ü','reason ü',1.25,1.25,1,1,'report ü',1.25,'cause ü');
CREATE TABLE requests (
	token VARCHAR(32) NOT NULL, 
	site INTEGER NOT NULL, 
	transport BLOB NOT NULL, 
	node BLOB NOT NULL, 
	identity BLOB NOT NULL, 
	fingerprint VARCHAR(24) NOT NULL, 
	version VARCHAR(64) NOT NULL, 
	asked_s DOUBLE NOT NULL, 
	state VARCHAR(16) NOT NULL, 
	decided_s DOUBLE, 
	decided_by VARCHAR(64) NOT NULL, 
	reason TEXT NOT NULL, 
	certificate VARCHAR(64), 
	CONSTRAINT pk_requests PRIMARY KEY (token), 
	CONSTRAINT fk_requests_certificate FOREIGN KEY(certificate) REFERENCES certificates (sha256), 
	CONSTRAINT fk_requests_site FOREIGN KEY(site) REFERENCES sites (number), 
	CONSTRAINT fk_requests_token FOREIGN KEY(token) REFERENCES tokens (id)
);
INSERT INTO "requests" VALUES('id ü',1,X'00FF6B6579',X'00FF6B6579',X'00FF6B6579','fingerprint ü','version ü',1.25,'state ü',1.25,'decided_by ü','reason ü','sha256 ü');
CREATE TABLE revision (
	number INTEGER NOT NULL, 
	value INTEGER NOT NULL, 
	CONSTRAINT pk_revision PRIMARY KEY (number)
);
INSERT INTO "revision" VALUES(1,1);
CREATE TABLE round_history (
	step_s INTEGER NOT NULL, 
	start_s BIGINT NOT NULL, 
	project VARCHAR(63) NOT NULL, 
	durations TEXT NOT NULL, 
	longest_s DOUBLE NOT NULL, 
	gpu_s DOUBLE NOT NULL, 
	updates BIGINT NOT NULL, 
	unmeasured_updates BIGINT NOT NULL, 
	CONSTRAINT pk_round_history PRIMARY KEY (step_s, start_s, project)
);
INSERT INTO "round_history" VALUES(1,1,'project ü','durations ü',1.25,1.25,1,1);
CREATE TABLE rounds (
	run INTEGER NOT NULL, 
	number INTEGER NOT NULL, 
	state VARCHAR(16) NOT NULL, 
	attempts INTEGER NOT NULL, 
	stage VARCHAR(16) NOT NULL, 
	opened_s DOUBLE NOT NULL, 
	closed_s DOUBLE, 
	committed_s DOUBLE, 
	online INTEGER NOT NULL, 
	cohort INTEGER NOT NULL, 
	wanted INTEGER NOT NULL, 
	quorum INTEGER NOT NULL, 
	survivors INTEGER NOT NULL, 
	because VARCHAR(64) NOT NULL, 
	received_bytes BIGINT NOT NULL, 
	fold_s DOUBLE, 
	model_digest VARCHAR(64) NOT NULL, until_s DOUBLE, history_s DOUBLE, cause VARCHAR(32) DEFAULT '' NOT NULL, 
	CONSTRAINT pk_rounds PRIMARY KEY (run, number), 
	CONSTRAINT fk_rounds_run FOREIGN KEY(run) REFERENCES runs (number)
);
INSERT INTO "rounds" VALUES(1,1,'state ü',1,'stage ü',1.25,1.25,1.25,1,1,1,1,1,'because ü',1,1.25,'model_digest ü',1.25,1.25,'cause ü');
CREATE TABLE runs (
	number INTEGER NOT NULL, 
	name VARCHAR(128) NOT NULL, 
	title VARCHAR(128) NOT NULL, 
	project VARCHAR(63) NOT NULL, 
	priority INTEGER NOT NULL, 
	kind VARCHAR(16) NOT NULL, 
	state VARCHAR(16) NOT NULL, 
	reason TEXT NOT NULL, 
	config TEXT NOT NULL, 
	sites TEXT NOT NULL, 
	app_digest VARCHAR(64) NOT NULL, 
	submitted_by VARCHAR(64) NOT NULL, 
	submitted_s DOUBLE NOT NULL, 
	start_s DOUBLE NOT NULL, 
	changed_s DOUBLE NOT NULL, 
	finished_s DOUBLE, 
	flower_run VARCHAR(20), 
	lives INTEGER NOT NULL, 
	lines INTEGER NOT NULL, 
	rounds_wanted INTEGER NOT NULL, 
	rounds_done INTEGER NOT NULL, from_line INTEGER DEFAULT '0' NOT NULL, summary TEXT DEFAULT '' NOT NULL, dataset TEXT DEFAULT '' NOT NULL, purpose TEXT DEFAULT '' NOT NULL, tags TEXT DEFAULT '[]' NOT NULL, note TEXT DEFAULT '' NOT NULL, wait TEXT DEFAULT '' NOT NULL, suspensions INTEGER DEFAULT '0' NOT NULL, deleted_by VARCHAR(64) DEFAULT '' NOT NULL, is_purged BOOLEAN DEFAULT 0 NOT NULL, category VARCHAR(16) DEFAULT 'training' NOT NULL, idempotency_key VARCHAR(255), request_digest VARCHAR(64), forecast TEXT, cause VARCHAR(32) DEFAULT '' NOT NULL, 
	CONSTRAINT pk_runs PRIMARY KEY (number), 
	CONSTRAINT uq_runs_name UNIQUE (name)
);
INSERT INTO "runs" VALUES(1,'name ü','title ü','project ü',1,'kind ü','state ü','reason ü','config ü','sites ü','app_digest ü','submitted_by ü',1.25,1.25,1.25,1.25,'flower_run ü',1,1,1,1,1,'summary ü','dataset ü','purpose ü','tags ü','note ü','wait ü',1,'deleted_by ü',1,'category ü','idempotency_key ü','request_digest ü','forecast ü','cause ü');
CREATE TABLE served (
	site INTEGER NOT NULL, 
	project VARCHAR(63) NOT NULL, 
	alias VARCHAR(63) NOT NULL, 
	active INTEGER NOT NULL, 
	previous INTEGER NOT NULL, 
	latest INTEGER NOT NULL, 
	state VARCHAR(16) NOT NULL, 
	reason TEXT NOT NULL, 
	since_s DOUBLE NOT NULL, 
	has_traffic BOOLEAN NOT NULL, 
	requests BIGINT, 
	errors BIGINT, 
	p95_ms DOUBLE, 
	drift TEXT, 
	drift_since_s DOUBLE, 
	CONSTRAINT pk_served PRIMARY KEY (site, project, alias), 
	CONSTRAINT fk_served_site FOREIGN KEY(site) REFERENCES sites (number)
);
INSERT INTO "served" VALUES(1,'project ü','alias ü',1,1,1,'state ü','reason ü',1.25,1,1,1,1.25,'drift ü',1.25);
CREATE TABLE sign_in_links (
	sha256 VARCHAR(64) NOT NULL, 
	user INTEGER NOT NULL, 
	expires_s DOUBLE NOT NULL, 
	CONSTRAINT pk_sign_in_links PRIMARY KEY (sha256), 
	CONSTRAINT fk_sign_in_links_user FOREIGN KEY(user) REFERENCES users (number)
);
INSERT INTO "sign_in_links" VALUES('sha256 ü',1,1.25);
CREATE TABLE sites (
	number INTEGER NOT NULL, 
	id VARCHAR(63) NOT NULL, 
	state VARCHAR(16) NOT NULL, 
	reason TEXT NOT NULL, 
	created_s DOUBLE NOT NULL, 
	changed_s DOUBLE NOT NULL, 
	seen_s DOUBLE, 
	report TEXT NOT NULL, labels TEXT DEFAULT '{}' NOT NULL, standing VARCHAR(48) DEFAULT '' NOT NULL, said TEXT DEFAULT '' NOT NULL, holds_until_s DOUBLE DEFAULT '0' NOT NULL, ledger_marks TEXT DEFAULT '{}' NOT NULL, disconnected_s DOUBLE, waiting_since_s DOUBLE, undelivered_s DOUBLE, 
	CONSTRAINT pk_sites PRIMARY KEY (number), 
	CONSTRAINT uq_sites_id UNIQUE (id)
);
INSERT INTO "sites" VALUES(1,'id ü','state ü','reason ü',1.25,1.25,1.25,'report ü','labels ü','standing ü','said ü',1.25,'ledger_marks ü',1.25,1.25,1.25);
CREATE TABLE stage_runs (
	run INTEGER NOT NULL, 
	execution INTEGER NOT NULL, 
	stage VARCHAR(16) NOT NULL, 
	role VARCHAR(64) NOT NULL, 
	is_awaited BOOLEAN NOT NULL, 
	CONSTRAINT pk_stage_runs PRIMARY KEY (run), 
	CONSTRAINT fk_stage_runs_run FOREIGN KEY(run) REFERENCES runs (number), 
	CONSTRAINT fk_stage_runs_execution FOREIGN KEY(execution) REFERENCES executions (id)
);
INSERT INTO "stage_runs" VALUES(1,1,'stage ü','role ü',1);
CREATE TABLE tallies (
	standing VARCHAR(48) NOT NULL, 
	sites INTEGER NOT NULL, 
	CONSTRAINT pk_tallies PRIMARY KEY (standing)
);
INSERT INTO "tallies" VALUES('standing ü',1);
CREATE TABLE tokens (
	id VARCHAR(32) NOT NULL, 
	site INTEGER NOT NULL, 
	certificate_sha256 VARCHAR(64) NOT NULL, 
	issued_s DOUBLE NOT NULL, 
	expires_s DOUBLE NOT NULL, 
	new_keys BOOLEAN NOT NULL, 
	used_s DOUBLE, 
	withdrawn_s DOUBLE, 
	CONSTRAINT pk_tokens PRIMARY KEY (id), 
	CONSTRAINT fk_tokens_site FOREIGN KEY(site) REFERENCES sites (number), 
	CONSTRAINT uq_tokens_certificate_sha256 UNIQUE (certificate_sha256)
);
INSERT INTO "tokens" VALUES('id ü',1,'certificate_sha256 ü',1.25,1.25,1,1.25,1.25);
CREATE TABLE totals (
	name VARCHAR(32) NOT NULL, 
	label VARCHAR(64) NOT NULL, 
	value DOUBLE NOT NULL, 
	CONSTRAINT pk_totals PRIMARY KEY (name, label)
);
INSERT INTO "totals" VALUES('name ü','label ü',1.25);
CREATE TABLE usage_sums (
	run INTEGER NOT NULL, 
	site VARCHAR(63) NOT NULL, 
	energy_j DOUBLE, 
	measured INTEGER NOT NULL, 
	trainings INTEGER NOT NULL, 
	gpu_s DOUBLE, 
	cpu_s DOUBLE, 
	wall_s DOUBLE, 
	up_bytes BIGINT NOT NULL, 
	CONSTRAINT pk_usage_sums PRIMARY KEY (run, site), 
	CONSTRAINT fk_usage_sums_run FOREIGN KEY(run) REFERENCES runs (number)
);
INSERT INTO "usage_sums" VALUES(1,'site ü',1.25,1,1,1.25,1.25,1.25,1);
CREATE TABLE users (
	number INTEGER NOT NULL, 
	name VARCHAR(64) NOT NULL, 
	role VARCHAR(16) NOT NULL, 
	projects TEXT NOT NULL, 
	subject VARCHAR(255), 
	created_s DOUBLE NOT NULL, 
	disabled_s DOUBLE, may_submit_code BOOLEAN DEFAULT 0 NOT NULL, 
	CONSTRAINT pk_users PRIMARY KEY (number), 
	CONSTRAINT uq_users_name UNIQUE (name), 
	CONSTRAINT uq_users_subject UNIQUE (subject)
);
INSERT INTO "users" VALUES(1,'name ü','role ü','projects ü','subject ü',1.25,1.25,1);
CREATE TABLE uses (
	number INTEGER NOT NULL, 
	run INTEGER NOT NULL, 
	from_s DOUBLE NOT NULL, 
	to_s DOUBLE, 
	sites INTEGER NOT NULL, 
	CONSTRAINT pk_uses PRIMARY KEY (number), 
	CONSTRAINT fk_uses_run FOREIGN KEY(run) REFERENCES runs (number)
);
INSERT INTO "uses" VALUES(1,1,1.25,1.25,1);
CREATE TABLE web_sessions (
	sha256 VARCHAR(64) NOT NULL, 
	user INTEGER NOT NULL, 
	csrf VARCHAR(64) NOT NULL, 
	created_s DOUBLE NOT NULL, 
	expires_s DOUBLE NOT NULL, token VARCHAR(64), 
	CONSTRAINT pk_web_sessions PRIMARY KEY (sha256), 
	CONSTRAINT fk_web_sessions_user FOREIGN KEY(user) REFERENCES users (number)
);
INSERT INTO "web_sessions" VALUES('sha256 ü',1,'csrf ü',1.25,1.25,'token ü');
CREATE INDEX ix_events_site ON events (site);
CREATE INDEX ix_keys_site ON keys (site);
CREATE INDEX ix_tokens_site ON tokens (site);
CREATE INDEX ix_certificates_site ON certificates (site);
CREATE INDEX ix_requests_site ON requests (site);
CREATE INDEX ix_audit_action ON audit (action);
CREATE INDEX ix_audit_subject ON audit (subject);
CREATE INDEX ix_runs_project ON runs (project);
CREATE INDEX ix_runs_state ON runs (state);
CREATE INDEX ix_access_tokens_user ON access_tokens (user);
CREATE INDEX ix_models_run ON models (run);
CREATE INDEX ix_replies_run_round ON replies (run, round);
CREATE INDEX ix_replies_site ON replies (site, number);
CREATE INDEX ix_uses_run ON uses (run);
CREATE INDEX ix_web_sessions_user ON web_sessions (user);
CREATE INDEX ix_aliases_name ON aliases (name);
CREATE INDEX ix_notifications_recipient ON notifications (recipient);
CREATE INDEX ix_sites_standing ON sites (standing, id);
CREATE INDEX ix_sites_holds_until_s ON sites (holds_until_s);
CREATE INDEX ix_replies_asked ON replies (site) WHERE outcome = 'asked';
CREATE INDEX ix_served_project ON served (project, alias);
CREATE INDEX ix_model_results_run ON model_results (run);
CREATE INDEX ix_rounds_not_in_history ON rounds (run, number) WHERE history_s IS NULL AND committed_s IS NOT NULL;
CREATE UNIQUE INDEX ix_runs_idempotency_key ON runs (submitted_by, idempotency_key);
CREATE INDEX ix_pipelines_next_s ON pipelines (next_s);
CREATE INDEX ix_executions_state ON executions (state);
CREATE INDEX ix_stage_runs_execution ON stage_runs (execution);
CREATE INDEX ix_stage_runs_is_awaited ON stage_runs (is_awaited);
CREATE INDEX ix_runs_state_changed_s ON runs (state, changed_s);
CREATE INDEX ix_runs_counted ON runs (project, state, category);
CREATE INDEX ix_replies_unsuccessful ON replies (site, number) WHERE outcome IN ('failed', 'late', 'missing');
CREATE INDEX ix_runs_tagged ON runs (category) WHERE tags <> '[]';
CREATE INDEX ix_runs_directions ON runs (category) WHERE replace(config, '"directions": {', '') <> config;
CREATE INDEX ix_usage_sums_site ON usage_sums (site);
CREATE INDEX ix_kept_answers_expires_s ON kept_answers (expires_s);
COMMIT;
