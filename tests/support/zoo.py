"""Twelve small models as PyTorch users write them, with their data. It is uploaded, so it imports no test code.

Never change a model to suit fedfleet: a model that fails here fails for its users.
"""

import dataclasses
from collections.abc import Callable

import torch
from torch import nn
from torch.nn import functional
from torch.nn.utils.rnn import pack_padded_sequence, pad_sequence
from torch.utils.data import TensorDataset

import fl

SIZES = {"site-1": 11, "site-2": 20, "site-3": 30, "site-4": 14}
WORDS = 20


def mlp():
    return nn.Sequential(nn.Linear(5, 8), nn.ReLU(), nn.Linear(8, 1))


def measurements(n):
    x = torch.randn(n, 5)
    return TensorDataset(x, x[:, :1] - x[:, 1:2] ** 2 / 2)


class Tagger(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("columns", torch.tensor([4, 0, 1, 2]))
        self.body = nn.Sequential(nn.Linear(4, 8), nn.LayerNorm(8), nn.GELU())
        self.head, self.unused_head = nn.Linear(8, 3), nn.Linear(8, 2)

    def forward(self, x):
        return self.head(self.body(x[:, self.columns]))


def tags(n):
    x = torch.randn(n, 5)
    return TensorDataset(x, (x[:, :3] > 0).float())


class ResNet(nn.Module):
    def __init__(self):
        super().__init__()
        self.stem, self.first, self.second = (
            nn.Sequential(nn.Conv2d(channels, 4, 3, padding=1, bias=False), nn.BatchNorm2d(4)) for channels in (1, 4, 4)
        )
        self.relu, self.pool, self.fc = nn.ReLU(inplace=True), nn.AdaptiveAvgPool2d(1), nn.Linear(4, 2)

    def forward(self, x):
        x = self.relu(self.stem(x))
        out = self.second(self.relu(self.first(x)))
        out += x
        return self.fc(torch.flatten(self.pool(self.relu(out)), 1))


def images(n):
    y = torch.randint(2, (n,))
    return TensorDataset(torch.randn(n, 1, 6, 6) + y.view(-1, 1, 1, 1), y)


class UNet(nn.Module):
    def __init__(self):
        super().__init__()
        self.down = nn.Sequential(nn.Conv2d(1, 4, 3, padding=1), nn.GroupNorm(2, 4), nn.ReLU())
        self.bottom = nn.Sequential(nn.MaxPool2d(2), nn.Conv2d(4, 8, 3, padding=1), nn.ReLU())
        self.up, self.out = nn.ConvTranspose2d(8, 4, 2, stride=2), nn.Conv2d(8, 2, 1)

    def forward(self, x):
        skip = self.down(x)
        return self.out(torch.cat([skip, self.up(self.bottom(skip))], dim=1))


def masks(n):
    x = torch.randn(n, 1, 6, 6)
    return TensorDataset(x, (x[:, 0] > 0).long())


class Lstm(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(WORDS, 4, padding_idx=0)
        self.lstm, self.fc = nn.LSTM(4, 6, batch_first=True), nn.Linear(6, 2)

    def forward(self, tokens, lengths):
        packed = pack_padded_sequence(self.embedding(tokens), lengths.cpu(), batch_first=True, enforce_sorted=False)
        _, (hidden, _) = self.lstm(packed)
        return self.fc(hidden[-1])


def sequences(n):
    drawn = [torch.randint(1, WORDS, (length,)) for length in torch.randint(2, 8, (n,)).tolist()]
    return [(tokens, int(tokens[-1] > WORDS // 2)) for tokens in drawn]


def pad(examples):
    tokens, labels = zip(*examples, strict=True)
    return (pad_sequence(tokens, batch_first=True), torch.tensor([len(it) for it in tokens])), torch.tensor(labels)


class Forecaster(nn.Module):
    def __init__(self):
        super().__init__()
        self.conv, self.dropout, self.fc = nn.Conv1d(2, 4, 3, dilation=2), nn.Dropout(0.1), nn.Linear(48, 6)

    def forward(self, x):
        x = self.dropout(self.conv(functional.pad(x.transpose(1, 2), (4, 0))).relu())
        return self.fc(x.view(x.size(0), -1)).view(-1, 3, 2)


class Windows(torch.utils.data.Dataset):
    def __init__(self, n):
        self.series = torch.sin(torch.arange(n + 14).unsqueeze(1) / 3 + torch.randn(2)).numpy()

    def __len__(self):
        return len(self.series) - 14

    def __getitem__(self, index):
        return self.series[index : index + 12], self.series[index + 12 : index + 15]


def autoencoder():
    return nn.Sequential(nn.Linear(6, 2), nn.Tanh(), nn.Linear(2, 6), nn.Sigmoid())


def unlabelled(n):
    return list(torch.rand(n, 6) ** 3)


class Recommender(nn.Module):
    def __init__(self):
        super().__init__()
        self.users, self.items = nn.Embedding(WORDS, 3, sparse=True), nn.Embedding(WORDS, 3, sparse=True)

    def forward(self, user, item):
        return (self.users(user) * self.items(item)).sum(1)


def ratings(n):
    return [({"user": user, "item": item}, (user - item) / WORDS) for user, item in torch.randint(WORDS, (n, 2))]


class LanguageModel(nn.Module):
    def __init__(self):
        super().__init__()
        self.encoder, self.rnn, self.decoder = (
            nn.Embedding(WORDS, 4),
            nn.GRU(4, 4, batch_first=True),
            nn.Linear(4, WORDS),
        )
        self.decoder.weight = self.encoder.weight

    def forward(self, tokens):
        return self.decoder(self.rnn(self.encoder(tokens))[0])


def texts(n):
    tokens = (torch.randint(WORDS, (n, 1)) + torch.arange(6)) % WORDS
    return TensorDataset(tokens[:, :-1], tokens[:, 1:])


def next_token_loss(outputs, targets):
    return functional.cross_entropy(outputs.view(-1, WORDS), targets.view(-1))


def lazy_cnn():
    return nn.Sequential(nn.LazyConv2d(3, 3), nn.ReLU(), nn.Flatten(), nn.LazyLinear(2))


def bert():
    from transformers import BertConfig, BertForSequenceClassification

    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    return BertForSequenceClassification(BertConfig(vocab_size=WORDS, max_position_embeddings=16, **sizes))


def tokenised(n):
    padded = [(functional.pad(tokens, (0, 7 - len(tokens))), label) for tokens, label in sequences(n)]
    return [{"input_ids": ids, "attention_mask": (ids > 0).long(), "labels": label} for ids, label in padded]


def lightning_module():
    import lightning

    class Regressor(lightning.LightningModule):
        def __init__(self, rate=0.01):
            super().__init__()
            self.save_hyperparameters()
            self.net = mlp()

        def forward(self, x):
            return self.net(x)

        def training_step(self, batch, batch_idx):
            x, y = batch
            loss = functional.smooth_l1_loss(self(x), y)
            self.log("train_loss", loss, prog_bar=True)
            return loss

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=self.hparams.rate, momentum=0.8, nesterov=True)

    return Regressor()


@dataclasses.dataclass(frozen=True)
class Entry:
    model: Callable
    draw: Callable
    loss: Callable | None = None
    optimiser: Callable | None = None
    collate: Callable | None = None

    def data(self, site, *, held_out=False):
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(SIZES[site] + 100 * held_out)
            return self.draw(SIZES[site])

    def task(self):
        return fl.Task.from_datasets(
            model=self.model,
            train=lambda site: self.data(site.id),
            evaluation=lambda site: self.data(site.id, held_out=True),
            loss=self.loss,
            optimiser=self.optimiser,
            collate=self.collate,
            independent=True,
        )


ZOO = {
    "regression": Entry(mlp, measurements, nn.MSELoss()),
    "multi_label": Entry(Tagger, tags, functional.binary_cross_entropy_with_logits),
    "resnet": Entry(ResNet, images),
    "unet": Entry(UNet, masks),
    "lstm": Entry(Lstm, sequences, collate=pad),
    "forecaster": Entry(Forecaster, Windows, functional.mse_loss),
    "autoencoder": Entry(autoencoder, unlabelled, functional.mse_loss, lambda it: torch.optim.Adam(it, 0.01)),
    "sparse": Entry(Recommender, ratings, functional.mse_loss, lambda it: torch.optim.SparseAdam(it, 0.01)),
    "tied": Entry(LanguageModel, texts, next_token_loss),
    "lazy": Entry(lazy_cnn, images),
    "hugging_face": Entry(bert, tokenised),
    "lightning": Entry(lightning_module, measurements),
}

lazy, lstm, resnet = (ZOO[name].task() for name in ("lazy", "lstm", "resnet"))
