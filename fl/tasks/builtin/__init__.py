"""The built-in tasks: ``tabular``, ``images``, ``text`` and ``digits``.

Start at the module of that name. The others are parts of these tasks, such as ``lora`` and ``chat`` of ``text``. A
reader of a file format belongs in ``fl.data``.
"""
