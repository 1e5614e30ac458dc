"""The ``text`` task with Hugging Face's Trainer. Select it with ``name = "with_trainer:WithTrainer"``."""

import tempfile

from transformers import Trainer, TrainingArguments

from fl import Text


class WithTrainer(Text):
    def fit(self, model, data, training, seed):
        with tempfile.TemporaryDirectory() as scratch:
            arguments = TrainingArguments(scratch, save_strategy="no", report_to="none", disable_tqdm=True)
            arguments.set_training(training.learning_rate, training.batch_size, num_epochs=training.epochs, seed=seed)
            trainer = Trainer(model.peft, arguments, data_collator=model.collate, train_dataset=data)
            return {"loss": trainer.train().training_loss}
