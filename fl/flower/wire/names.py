"""The inventory of Flower's private names that fedfleet uses, which the contract test compares with the installed flwr.

``(a, b)`` lists the parameters that fedfleet passes to a function; any others must have defaults. Plain words are
message fields or attributes. The behaviour of each name is tested with the code that uses it.
"""

from collections.abc import Mapping

PRIVATE: Mapping[str, str] = {
    "flwr.app.message.arraychunk:ArrayChunk": "(data)",
    "flwr.app.message:make_message": "(metadata, content, error)",
    "flwr.cli.build:build_fab_from_files": "(files)",
    "flwr.cli.build:write_to_zip": "(zipfile_obj, filename, contents)",
    "flwr.cli.config_utils:load_and_validate": "(path, check_module)",
    "flwr.cli.install:install_from_fab": "(fab_file, install_dir, skip_prompt)",
    "flwr.cli.utils:collect_files": "(root)",
    "flwr.common.config:get_fab_config": "(fab_file)",
    "flwr.common.config:get_fused_config_from_dir": "(project_dir, override_config)",
    "flwr.common.config:get_fused_config_from_fab": "(fab_file, run)",
    "flwr.common.config:get_project_config": "(project_dir)",
    "flwr.common.config:parse_config_args": "(config)",
    "flwr.common.constant:AuthnType": "OIDC",
    "flwr.common.constant:ErrorCode": (
        "LOAD_CLIENT_APP_EXCEPTION CLIENT_APP_RAISED_EXCEPTION MESSAGE_UNAVAILABLE REPLY_MESSAGE_UNAVAILABLE "
        "NODE_UNAVAILABLE MOD_FAILED_PRECONDITION INVALID_FAB CLIENT_APP_CRASHED"
    ),
    "flwr.common.constant:SUPERLINK_NODE_ID": "",
    "flwr.common.constant:Status": "PENDING STARTING RUNNING FINISHED",
    "flwr.common.constant:SubStatus": "COMPLETED FAILED STOPPED",
    "flwr.common.serde:context_from_proto": "(context_proto)",
    "flwr.common.serde:context_to_proto": "(context)",
    "flwr.common.serde:message_from_proto": "(message_proto)",
    "flwr.common.serde:message_to_proto": "(message)",
    "flwr.common.serde:run_from_proto": "(run_proto)",
    "flwr.common.serde:user_config_from_proto": "(proto)",
    "flwr.common.serde:user_config_to_proto": "(user_config)",
    "flwr.common:Code": "OK",
    "flwr.compat.common.recorddict_compat:evaluateins_to_recorddict": "(evaluateins, keep_input)",
    "flwr.compat.common.recorddict_compat:fitins_to_recorddict": "(fitins, keep_input)",
    "flwr.compat.common.recorddict_compat:recorddict_to_evaluateres": "(recorddict)",
    "flwr.compat.common.recorddict_compat:recorddict_to_fitres": "(recorddict, keep_input)",
    "flwr.proto.control_pb2:GetAuthTokensRequest": "device_code",
    "flwr.proto.control_pb2:GetAuthTokensResponse": "access_token refresh_token",
    "flwr.proto.control_pb2:GetLoginDetailsResponse": (
        "authn_type device_code verification_uri_complete expires_in interval"
    ),
    "flwr.proto.control_pb2:ListNodesRequest": "",
    "flwr.proto.control_pb2:ListRunsRequest": "run_id limit skip",
    "flwr.proto.control_pb2:ListRunsResponse": "run_dict now",
    "flwr.proto.control_pb2:PullArtifactsRequest": "run_id",
    "flwr.proto.control_pb2:PullArtifactsResponse": "url",
    "flwr.proto.control_pb2:RegisterNodeRequest": "public_key name location",
    "flwr.proto.control_pb2:StartRunRequest": "fab override_config override_federation_config app_spec federation",
    "flwr.proto.control_pb2:StartRunResponse": "run_id federation note",
    "flwr.proto.control_pb2:StopRunRequest": "run_id",
    "flwr.proto.control_pb2:StopRunResponse": "success",
    "flwr.proto.control_pb2:StreamLogsRequest": "run_id after_timestamp",
    "flwr.proto.control_pb2:StreamLogsResponse": "log_output latest_timestamp",
    "flwr.proto.control_pb2:UnregisterNodeRequest": "node_id",
    "flwr.proto.fab_pb2:Fab": "hash_str content",
    "flwr.proto.fab_pb2:GetFabRequest": "node hash_str run_id",
    "flwr.proto.fab_pb2:GetFabResponse": "fab",
    "flwr.proto.fleet_pb2:ActivateNodeRequest": "public_key heartbeat_interval",
    "flwr.proto.fleet_pb2:ActivateNodeResponse": "node_id",
    "flwr.proto.fleet_pb2:DeactivateNodeRequest": "node_id",
    "flwr.proto.fleet_pb2:PullMessagesRequest": "node",
    "flwr.proto.heartbeat_pb2:SendNodeHeartbeatRequest": "node heartbeat_interval",
    "flwr.proto.heartbeat_pb2:SendNodeHeartbeatResponse": "success",
    "flwr.proto.message_pb2:Context": "run_id node_id node_config run_config state",
    "flwr.proto.message_pb2:Message": "metadata error content",
    "flwr.proto.message_pb2:Metadata": (
        "run_id message_id dst_node_id reply_to_message_id src_node_id group_id ttl message_type created_at"
    ),
    "flwr.proto.message_pb2:ObjectTree": "object_id children",
    "flwr.proto.node_pb2:Node": "node_id",
    "flwr.proto.node_pb2:NodeInfo": "node_id name status location online_until public_key",
    "flwr.proto.recorddict_pb2:RecordDict": "items",
    "flwr.proto.recorddict_pb2:RecordDict.Item": "key config_record",
    "flwr.proto.run_pb2:GetRunRequest": "node run_id",
    "flwr.proto.run_pb2:GetRunResponse": "run",
    "flwr.proto.run_pb2:Run": (
        "fab_hash run_id fab_id status pending_at running_at finished_at override_config federation fab_version "
        "account_name starting_at bytes_recv bytes_sent clientapp_runtime"
    ),
    "flwr.proto.run_pb2:RunStatus": "status sub_status details",
    "flwr.proto.runtime_pb2:PushTaskOutputRequest": "context sub_status details",
    "flwr.server.compat.app:start_update_client_manager_thread": "(grid, client_manager)",
    "flwr.server.compat.app_utils:_update_client_manager": "(grid, client_manager, f_stop, c_done)",
    "flwr.server.compat.grid_client_proxy:GridClientProxy": "",
    "flwr.server.server:evaluate_clients": "(client_instructions, max_workers, timeout, group_id)",
    "flwr.server.server:fit_clients": "(client_instructions, max_workers, timeout, group_id)",
    "flwr.server.strategy:Strategy": "configure_fit configure_evaluate aggregate_fit aggregate_evaluate evaluate",
    "flwr.server.superlink.linkstate.utils:create_message_error_unavailable_ins_message": (
        "(reply_to_message_id, run_id)"
    ),
    "flwr.server.superlink.linkstate.utils:create_message_error_unavailable_res_message": "(ins_metadata, error_type)",
    "flwr.server.utils.validator:validate_message": "(message, is_reply_message)",
    "flwr.server.workflow.default_workflows:start_update_client_manager_thread": "(grid, client_manager)",
    "flwr.server.workflow:DefaultWorkflow": "",
    "flwr.server:Server": "fit",
    "flwr.simulation.run_simulation:_run_simulation": (
        "(num_supernodes, exit_event, client_app, server_app, backend_config, client_app_attr, server_app_context, "
        "app_dir, run, is_app)"
    ),
    "flwr.supercore.constant:TaskType": "CLIENT_APP AGENT_APP",
    "flwr.supercore.control:ControlHttpClient": "(base_url, *, interceptors, verify, timeout, retry_invoker)",
    "flwr.supercore.control:ControlHttpClient.ListNodes": "(self, request)",
    "flwr.supercore.control:ControlHttpClient.ListRuns": "(self, request)",
    "flwr.supercore.control:ControlHttpClient.RegisterNode": "(self, request)",
    "flwr.supercore.control:ControlHttpClient.StartRun": "(self, request)",
    "flwr.supercore.control:ControlHttpClient.StopRun": "(self, request)",
    "flwr.supercore.control:ControlHttpClient.StreamLogs": "(self, request)",
    "flwr.supercore.control:ControlHttpClient.UnregisterNode": "(self, request)",
    "flwr.supercore.error:FlowerError.from_json": "(value)",
    "flwr.supercore.heartbeat:random": "uniform",
    "flwr.supercore.inflatable.inflatable_object:InflatableObject": "object_id deflate children",
    "flwr.supercore.inflatable.inflatable_object:get_object_body": "(object_content, cls)",
    "flwr.supercore.inflatable.inflatable_object:get_object_children_ids_from_object_content": "(object_content)",
    "flwr.supercore.inflatable.inflatable_object:get_object_type_from_object_content": "(object_content)",
    "flwr.supercore.inflatable.inflatable_object:no_object_id_recompute": "()",
    "flwr.supercore.inflatable.inflatable_utils:inflate_object_from_contents": "(object_id, object_contents)",
    "flwr.supercore.object_ref:load_app": "(module_attribute_str, error_type, project_dir)",
    "flwr.supercore.protobuf.client:ProtobufCall": "",
    "flwr.supercore.protobuf.client:ProtobufRequestContext": "(rpc_method, message, request)",
    "flwr.supercore.protobuf.constants:PROTOBUF_MEDIA_TYPE": "",
    "flwr.supercore.protobuf.constants:PROTOBUF_STREAM_MEDIA_TYPE": "",
    "flwr.supercore.protobuf.framing:frame_message": "(message)",
    "flwr.supercore.retry.http_retry:RetryInvoker": (
        "(wait_gen_factory, recoverable_exceptions, max_tries, max_time, on_success, should_giveup)"
    ),
    "flwr.supercore.retry.retry_invoker:random": "uniform",
    "flwr.supercore.run:Run.create_empty": "(run_id)",
    "flwr.supercore.state.alembic.utils:_run_migration_workflow": "(engine, bind)",
    "flwr.supercore.task_identity:TaskIdentity": "_run_id _task_id _node_id",
    "flwr.supercore.telemetry:EventType": "PYTHON_API_RUN_SIMULATION_LEAVE",
    "flwr.superlink.cli.flower_superlink:flower_superlink": "()",
    "flwr.superlink.cli.flwr_serverapp:flwr_serverapp": "()",
    "flwr.superlink.cli.flwr_serverapp:mirror_output_to_queue": "(log_queue)",
    "flwr.supercore.superexec.executor.subprocess_executor:subprocess": "",
    "flwr.superlink.main:_get_middleware": "()",
    "flwr.superlink.runtime.run_serverapp:PushTaskOutputRequest": "context sub_status details",
    "flwr.superlink.runtime.run_serverapp:flush_logs": "(log_queue)",
    "flwr.superlink.runtime.run_serverapp:get_project_dir": "(fab_id, fab_version, fab_hash)",
    "flwr.superlink.runtime.run_serverapp:install_from_fab": "(fab_file, skip_prompt)",
    "flwr.superlink.runtime.run_serverapp:run_": "(grid, context, server_app_dir, server_app_attr)",
    "flwr.superlink.runtime.run_serverapp:run_from_proto": "(run_proto)",
}
"""Maps ``module:name`` to the parameters or attributes that are used."""

PROGRAMS: Mapping[str, str] = {
    "flwr.superlink.cli.flower_superlink": (
        "--host --port --isolation --database --ssl-ca-certfile --ssl-certfile --ssl-keyfile --enable-supernode-auth "
        "--superexec-auth-secret-file --disable-runtime-dependency-installation"
    ),
    "flwr.supernode.cli.flower_supernode": (
        "--superlink --root-certificates --auth-supernode-private-key --isolation --host --port "
        "--superexec-auth-secret-file"
    ),
    "flwr.supercore.cli.flower_superexec": (
        "--runtime-api-address --root-certificates --insecure --superexec-auth-secret-file"
    ),
}
"""Flower's programs that are started, by module, and the options that they are given."""

TABLES: Mapping[str, str] = {
    "objects": "object_id ref_count",
    "object_children": "parent_id child_id",
    "run_objects": "run_id object_id",
    "fab": "fab_hash",
    "run": "run_id override_config primary_task_id fab_hash series_id",
    "run_series": "series_id",
    "series_context": "series_id",
    "node": "status online_until",
    "task": "task_id run_id fab_hash pending_at starting_at running_at finished_at active_until",
    "task_logs": "task_id timestamp log",
}
"""Tables of SuperLink's database, and their columns that are read or written."""
